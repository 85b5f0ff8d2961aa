"""A model with the usual kinds of initialization, and hashes of its initial weights on x86-64 Linux."""

from __future__ import annotations

import hashlib

import torch
from torch import nn

from decentral.training.flat_model import FlatModel, draw_initial_model

EXPECTED = {"trained": "d63085f804bd8684", "frozen": "e2fc6496972d89f7", "buffer": "a71d53b8c5cceb89"}


def build_model() -> nn.Module:
    """Return a module with trained, frozen and lazy layers and a random buffer."""
    model = nn.ModuleDict(
        {
            "linear": nn.Linear(50, 30),
            "convolution": nn.Conv2d(3, 7, 5),
            "embedding": nn.Embedding(101, 33),
            "recurrent": nn.LSTM(10, 20),
            "attention": nn.MultiheadAttention(24, 2, add_bias_kv=True),
            "lazy": nn.LazyLinear(9),
            "frozen": nn.Embedding(40, 11).requires_grad_(False),
        }
    )
    model["lazy"](torch.zeros(1, 13))
    nn.init.kaiming_normal_(model.get_parameter("convolution.weight"))
    model.register_parameter("position", nn.Parameter(0.02 * torch.randn(1, 17, 24)))
    model.register_parameter("token", nn.Parameter(torch.randn(7)))
    model.register_buffer("projection", torch.randn(13, 5, generator=torch.Generator().manual_seed(3)))
    return model


def hash_initial_weights() -> dict[str, str]:
    """Return hashes of the trained and of the constant tensors, as nodes get them on this machine."""
    trained = [(name, value) for name, value in build_model().named_parameters() if value.requires_grad]
    shapes = tuple((name, tuple(value.shape)) for name, value in trained)
    shared = FlatModel(build_model, shapes).module
    arrays = {
        "trained": draw_initial_model(build_model, shapes, 7),
        "frozen": shared.get_parameter("frozen.weight").numpy(),
        "buffer": shared.get_buffer("projection").numpy(),
    }
    return {name: hashlib.sha256(array.tobytes()).hexdigest()[:16] for name, array in arrays.items()}
