name: GPU report
description: Tell us how atoll did on your card, whether it worked or not.
title: "GPU report: "
body:
  - type: markdown
    attributes:
      value: >-
        Run `examples/first_gpu_run.ipynb` on Kaggle or Colab, or `make test-gpu` on your own machine. Both end with a
        report. Read it before you paste it, because issues are public.
  - type: dropdown
    id: place
    attributes:
      label: Where did it run?
      options: [Colab, Kaggle, My own Linux machine, WSL2, A rented machine or a cluster]
    validations:
      required: true
  - type: textarea
    id: report
    attributes:
      label: The report
      description: Paste the output of the notebook's last cell, or the table of `make test-gpu` with the two lines above it. If neither got that far, paste the error.
    validations:
      required: true
  - type: textarea
    id: remarks
    attributes:
      label: Anything else
      description: If a check has failed, its output further up helps. So does anything that you had to change.
