"""The decisions of the aggregator, as pure functions of a snapshot: no database, settings, files or clock.

    what                      where                       entry
    the next work             `next_work`                 `next_action`, from a `snapshot.Snapshot`
    a first or second run     `runs`                      `next_run`, `plan_second_run`
    a round's trainers        `selection`, `team`         `exclusions`, `choose_team`, `select_devices`
    their bits                `bits.choice`               `coding_by_budgets`, `choose_rates`
    each device's rung        `rungs.choice`              `choose_rungs`, from a `RungSnapshot`
    a pinned device's file    `pins`                      `strongest_pin`, `hold_of`
    a version's release       `judging`                   `judge`

`inputs` says what these may read of a job and a device. `budgets` turns a device's budget into the limit for its day.
`round_cost` says what a round costs a trainer. `aggregator.scheduler` reads the snapshots, and carries out the
decisions.
"""
