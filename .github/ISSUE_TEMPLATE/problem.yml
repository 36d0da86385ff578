name: Problem
description: A node does not start, train or end as it should.
body:
  - type: markdown
    attributes:
      value: |
        Report a vulnerability privately, as SECURITY.md says. The output below has names, addresses and paths of your
        machines: remove what should not be public. Never paste the run's key or a token.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: With the command that started the node, the number of nodes, and their devices.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `adpsgd-node version`; of each node, if they differ.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Doctor
      description: The output of your `adpsgd-node up` command with `doctor` in place of `up`.
      render: text
    validations:
      required: true
  - type: textarea
    id: explain
    attributes:
      label: Explain
      description: The output of `adpsgd-node explain` on the node's machine. It also works after the node has ended.
      render: text
    validations:
      required: true
  - type: textarea
    id: log
    attributes:
      label: Log
      description: The last lines of `adpsgd-node logs`.
      render: text
