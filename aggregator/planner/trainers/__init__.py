"""Choose the devices of a round, in four steps.

1. `eligibility`: who may take part in any round.
2. `team`: who fine-tunes a rung, by what that would `cost` each device.
3. `selection`: whose turn it is, if there are more than a round needs.
4. `workload`: how many steps each trainer does.
"""
