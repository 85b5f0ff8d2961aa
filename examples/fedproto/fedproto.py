"""FedProto: nodes share only the mean features of each class, and predict the class of the nearest one.

Tan et al., "FedProto: Federated Prototype Learning across Heterogeneous Clients", AAAI 2022.

Deviations: all nodes have the same architecture. A node computes its prototypes after its local steps, and
the server weights them by their numbers of samples. A node may predict classes that it has no samples of.
"""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch
from torch.nn.functional import cross_entropy, mse_loss, one_hot

from decentral.network.server_link import ServerLink


def embed(model, inputs):
    """Return the logits and the features, which are the inputs of the last linear layer."""
    head = [layer for layer in model.modules() if isinstance(layer, torch.nn.Linear)][-1]
    features = []
    with head.register_forward_pre_hook(lambda _, arguments: features.append(arguments[0])):
        return model(inputs), features[0]


@torch.no_grad()
def sum_features(model, inputs, targets):
    """Return a row for each class, with the sum of its features and then its number of samples."""
    logits, features = embed(model, inputs)
    members = one_hot(targets, logits.shape[1]).float().T
    return torch.cat([members @ features, members.sum(dim=1, keepdim=True)], dim=1)


def regularized_loss(model, inputs, targets, prototypes, weight):
    logits, features = embed(model, inputs)
    distance = 0 if prototypes is None else mse_loss(features, prototypes[targets])
    return cross_entropy(logits, targets) + weight * distance


def predict(model, inputs, prototypes):
    return -torch.cdist(embed(model, inputs)[1], prototypes)


@dataclass(frozen=True, kw_only=True)
class FedProto(ServerLink):
    synchronous: ClassVar[bool] = True
    uses_torch: ClassVar[bool] = True

    local_steps: int
    weight: float = 1.0  # lambda, the pull of the features toward the global prototypes

    def run(self, node):
        kept = node.keep(prototypes=None)
        for t in node.rounds():
            node.train(
                self.local_steps, loss=regularized_loss, prototypes=kept.prototypes, weight=self.weight
            )
            sums = node.compute(sum_features, node.samples(), cost=node.num_samples / node.batch_size / 3)
            (reply,) = node.exchange(t, [(node.server, node.model_message(t, sums))], [(node.server, 0)])
            kept.prototypes = reply.values
            node.predict_with(predict, prototypes=kept.prototypes)

    def run_server(self, server):
        for t in server.rounds():
            total = sum(message.values for message in server.receive(t, [(i, 0) for i in range(server.n)]))
            prototypes = server.model_message(t, total[:, :-1] / np.maximum(total[:, -1:], 1))
            server.send([(i, prototypes) for i in range(server.n)])
