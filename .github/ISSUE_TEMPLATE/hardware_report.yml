name: Hardware report
description: Share the result of `addax check` on your hardware, whether it has passed or failed.
body:
  - type: textarea
    id: report
    attributes:
      label: Report
      description: Paste the output of `addax check`. It contains no secrets, but it names your nodes and disks.
    validations:
      required: true
  - type: textarea
    id: hardware
    attributes:
      label: Hardware
      description: Add what the report leaves empty, such as the models of the drives and the speed of the network.
  - type: textarea
    id: bundle
    attributes:
      label: Support bundle
      description: >-
        If the check has failed, run `addax support-bundle` and attach the file. The bundle omits secrets, but contains names, addresses and
        logs, so review it before you publish it.
