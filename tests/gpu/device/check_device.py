"""Check the device itself, without decentral. This program needs two test GPUs."""

import copy
import os

import strict_gpu
import torch
from torch import nn

torch.set_num_threads(1)
x = torch.ones(3, device="cuda")
assert str(x.device) == "cuda:0"
for refused in (
    lambda: x + torch.ones(3),
    lambda: x + torch.ones(3, device="cuda:1"),
    x.numpy,
    lambda: torch.ones(3)[x.long()],
    lambda: torch.cat([x, torch.ones(3)]),
    lambda: x.normal_(generator=torch.Generator()),
    lambda: torch.empty(2_100_000_000, device="cuda"),
):
    try:
        refused()
    except (RuntimeError, TypeError) as error:
        print("refused:", str(error)[:100])
    else:
        raise AssertionError("accepted")
assert (x * torch.tensor(2.0))[torch.tensor([0])].item() == 2  # CUDA allows both.

before, state = strict_gpu.counts(), torch.get_rng_state()
torch.ones(1000).cuda().uniform_().cpu()
spent = {key: value - before[key] for key, value in strict_gpu.counts().items()}
assert [spent[key] for key in ("kernels", "syncs", "upload_bytes", "download_bytes", "bytes")] == [
    1,
    2,
    4000,
    4000,
    0,
]
assert state.equal(torch.get_rng_state())


class Recurrent(nn.LSTM):
    def forward(self, inputs):
        return super().forward(inputs)[0]


for model, shape in (
    (
        nn.Sequential(
            nn.Conv2d(3, 4, 3, bias=False), nn.BatchNorm2d(4), nn.ReLU(), nn.MaxPool2d(2), nn.Dropout()
        ),
        (4, 3, 8, 8),
    ),
    (nn.TransformerEncoderLayer(8, 2, 16, 0.0, batch_first=True), (4, 5, 8)),
    (Recurrent(8, 8), (4, 5, 8)),
):
    results, inputs = [], torch.randn(shape)
    for device in ("cpu", "cuda:1"):
        torch.manual_seed(0)
        twin = copy.deepcopy(model).to(device)
        optimizer = torch.optim.SGD(twin.parameters(), 0.1, 0.9)
        for _ in range(3):
            optimizer.zero_grad()
            (twin(inputs.to(device)) - 1).square().mean().backward()
            optimizer.step()
        results.append(nn.utils.parameters_to_vector(twin.parameters()).detach().cpu())
    print(type(model).__name__, "differs from the CPU by", float((results[0] - results[1]).abs().max()))
    torch.testing.assert_close(*results)
print("ok", flush=True)
# Python's shutdown can abort the process while one of autograd's device threads is still active.
os._exit(0)
