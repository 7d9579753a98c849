"""The released names for counting single-peer commits, which :mod:`atoll.monitoring.follower` does."""

from atoll.monitoring.follower import AGAIN, ASKED, Follower

__all__ = ["AGAIN", "ASKED", "SinglePeerCommits"]


class SinglePeerCommits(Follower):
    up_to = Follower.lone_commits
