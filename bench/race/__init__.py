"""A race of atoll against torchft and hivemind. Start at ``command.py``; bench/README.md has the limits.

**The course.** Four nodes and a server each have a network namespace with an open port. All systems train the ``demo``
preset on Python's sources, from the same weights and with atoll's Muon. A step sleeps for most of its set time, so the
cores do not decide the race. The seed changes the initial weights and the order of the data, but not the kills.

**The systems.** ``atoll host`` plans for four equal nodes, and its helper is off because the others' servers do not
average. The alternatives get their samples and the run's progress from a shared file, at no cost. Their rounds are
chosen for each condition (:mod:`.settings`). In ``torchft-balanced``, each node's batch follows its speed. hivemind
averages float16, and is told the true rate of each uplink. In all systems, discarded steps use up no budget, and a
restarted node downloads no inner optimizer state.

**What is measured.**

- Time runs from the first step of any node, so later starts count.
- The loss is that of averaged weights on the same 16,384 held-out tokens, and is scored after the case.
- The target is 1 % above the worst final loss. A case is cut off at four times the ideal time plus a minute, and then
  sets no target.
- Bytes are all that the five hosts put on their links, with headers and the downloads after a restart.
"""
