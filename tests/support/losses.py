"""The loss of a network on a tensor of tokens."""

from atoll.node.models.device_batch import DeviceBatch
from atoll.node.models.loss import next_token_loss


def loss_on(network, tokens, reduction="mean", mask=None):
    return next_token_loss(network, DeviceBatch.from_tokens(tokens, mask), reduction)
