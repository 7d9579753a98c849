"""A user's loop for test_simulated_cuda.py: ``python -m tests.cuda.loop ADDRESS STATE DEVICE``.

It prints the loss and the weights at the end of the run.
"""

import json
import sys

import torch

import atoll
from tests.support.api_models import Net, floats, learn


def main(address, state, device):
    model, tokens = Net().to(device), torch.arange(15, device=device) + len(device)  # Peers need other batches.
    optimizer = torch.optim.AdamW([parameter for parameter in model.parameters() if parameter.requires_grad], 1e-2)
    with atoll.join(address, model, state=state, log="quiet") as run:
        while not run.finished:
            with torch.autocast(device, torch.bfloat16, enabled=device == "cuda", cache_enabled=False):
                loss = learn(model, optimizer, tokens)
            run.step(len(tokens), loss=loss.detach())
    print(json.dumps({"device": str(model.head.weight.device), "loss": loss.item(), "weights": floats(model)}))


if __name__ == "__main__":
    main(*sys.argv[1:])
