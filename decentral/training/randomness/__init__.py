"""The random numbers of a torch module: its initial weights and the state of its generators."""
