"""The running agent: its main loop, its tasks and their policy, and updates of its model and itself."""
