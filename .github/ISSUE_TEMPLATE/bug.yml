name: Bug
description: Something fails, hangs or gives a wrong result.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >-
        `docs/troubleshooting.md` explains the common messages. Report a vulnerability privately, as `SECURITY.md`
        describes. Remove keys, invitations and IP addresses from what you paste, because issues are public.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: commands
    attributes:
      label: Your commands and their output
      description: If atoll has written a file about the error, attach that too.
      render: text
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: The output of `atoll doctor`
      description: It has the versions and the hardware. If it does not start, give `atoll --version` and your system.
      render: text
