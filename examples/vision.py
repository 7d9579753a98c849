"""Trains a small convolutional network on several peers with a plain PyTorch loop.

    python examples/vision.py                    # a whole run with two peers on this machine
    python examples/vision.py --join ADDRESS     # one peer of a run that exists

The images are noisy drawings of four shapes. They are generated, so nothing is downloaded.
"""

import math

import torch
from local_run import main
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import atoll

BATCH = 32


def shapes(count, seed):
    """Return 16 x 16 images of a disc, a ring, a square or a cross, with their labels."""
    random = torch.Generator().manual_seed(seed)
    labels = torch.randint(4, (count,), generator=random)
    centre = 5 + 5 * torch.rand(2, count, 1, 1, generator=random)
    size = 3 + 2 * torch.rand(count, 1, 1, generator=random)
    x, y = (torch.arange(16.0) - centre[0]).abs(), (torch.arange(16.0)[:, None] - centre[1]).abs()
    radius, box = torch.hypot(x, y), torch.maximum(x, y) < size
    drawings = torch.stack([radius < size, (radius - size).abs() < 0.8, box, box & (torch.minimum(x, y) < 1)])
    images = drawings[labels, torch.arange(count)] + 0.5 * torch.randn(count, 16, 16, generator=random)
    return TensorDataset(images[:, None], labels)


def network():
    return nn.Sequential(
        nn.Conv2d(1, 16, 3, padding=1),
        nn.BatchNorm2d(16),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(16, 32, 3, padding=1),
        nn.BatchNorm2d(32),
        nn.ReLU(),
        nn.AdaptiveMaxPool2d(1),
        nn.Flatten(),
        nn.Linear(32, 4),
    )


@torch.no_grad()
def accuracy(model, data):
    images, labels = data.tensors
    model.eval()
    correct = model(images).argmax(1) == labels
    model.train()
    return correct.float().mean().item()


def create(**options):
    atoll.create_run(network(), inner_steps=30, batch_size=BATCH, **options)


def train(address, state):
    model, data, test = network(), shapes(20_000, seed=0), shapes(500, seed=1)
    optimizer = torch.optim.AdamW(model.parameters())

    with atoll.join(address, model, state=state) as run:

        @run.on_commit
        def evaluate(commit):
            with run.global_weights():
                score = accuracy(model, test)
            run.log(accuracy=score)
            print(f"outer step {commit.outer_step}: accuracy {score:.3f}")

        for images, labels in DataLoader(data, BATCH, sampler=run.sampler(data)):
            optimizer.param_groups[0]["lr"] = 0.005 * (1 + math.cos(math.pi * run.progress))
            loss = nn.functional.cross_entropy(model(images), labels)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            run.step(samples=len(images), loss=loss)

    print(f"final accuracy {accuracy(model, test):.3f}")


if __name__ == "__main__":
    main(__doc__, create, train)
