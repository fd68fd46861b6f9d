name: Bug report
description: Report behavior that differs from the documentation.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        Do not report a vulnerability here. Follow `SECURITY.md` instead.
        If data may be lost, collect the support bundle before you attempt a recovery, and do not delete replicas or disks.
  - type: textarea
    id: problem
    attributes:
      label: Problem
      description: Describe what happened and what you expected. Include the exact error messages, and the names of the affected volumes and nodes.
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: Steps to reproduce
      description: List the commands or manifests, and any preceding crash, reboot or upgrade.
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Versions and environment
      value: |
        - Addax (`addax --version`, and the commit if you built it):
        - Data plane (`addax-engine`, or `addax-spdk` and its SPDK version):
        - Installation (Helm chart, manifests, Debian package, archive or source):
        - Kubernetes, if used (`kubectl version`):
        - Distribution, kernel and architecture of the nodes and hosts (`uname -rm`):
    validations:
      required: true
  - type: textarea
    id: check
    attributes:
      label: Hardware check
      description: If the problem concerns performance, a drive or the network, run `addax check` and paste its report.
  - type: textarea
    id: bundle
    attributes:
      label: Support bundle
      description: >-
        Run `addax support-bundle` and attach the file. The bundle omits secrets, but contains names, addresses and logs, so review it before
        you publish it.
