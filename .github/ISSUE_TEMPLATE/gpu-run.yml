name: GPU run
description: Report the figures or the failure of a comparison of routers on your GPUs
title: "GPU run: "
body:
  - type: markdown
    attributes:
      value: >-
        The steps are in `docs/get-started/first-gpu-run.md`. Runs that fail, or in which KVAtlas is behind,
        are welcome too. Remove tokens and private addresses from what you paste.
  - type: input
    id: hardware
    attributes:
      label: GPUs
      description: Their kind and number, and whether KVAtlas ran on the same host
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Versions
      description: The output of `kvatlas --version` and `vllm --version`
      render: text
    validations:
      required: true
  - type: textarea
    id: commands
    attributes:
      label: Commands
      description: How you started the engines and the comparison
      render: shell
    validations:
      required: true
  - type: textarea
    id: output
    attributes:
      label: Output
      description: The tables as they were printed, or the error and the log that it names
    validations:
      required: true
  - type: textarea
    id: remarks
    attributes:
      label: Remarks
      description: How long it took, and any step that you had to change
