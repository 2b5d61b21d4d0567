"""The parts of the workload `whole`: a model of keys, and an *action* for each way to use the client."""
