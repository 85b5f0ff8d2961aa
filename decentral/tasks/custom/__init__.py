"""Tasks from a user's model and data, and the inspection of their code. These modules import torch."""
