"""torch's SGD without its support for ``torch.compile``."""

from __future__ import annotations

from inspect import unwrap

import torch


class SGD(torch.optim.SGD):
    """Runs the code of ``torch.optim.SGD``, but does not import torch's compiler.

    The decorators of two methods import the compiler, which takes as long as importing torch itself.
    """

    add_param_group = unwrap(torch.optim.SGD.add_param_group)
    step = torch.no_grad()(unwrap(torch.optim.SGD.step))
