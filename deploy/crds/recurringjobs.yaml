apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: recurringjobs.addax.io
spec:
  conversion:
    strategy: Webhook
    webhook:
      clientConfig:
        service:
          name: addax-webhook
          namespace: addax-system
          path: /convert
          port: 443
      conversionReviewVersions:
      - v1
  group: addax.io
  names:
    categories:
    - addax
    kind: RecurringJob
    plural: recurringjobs
    shortNames:
    - axrj
    singular: recurringjob
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.task
      name: Task
      type: string
    - jsonPath: .spec.schedule
      name: Schedule
      type: string
    - jsonPath: .spec.timeZone
      name: Time Zone
      type: string
    - jsonPath: .spec.groups
      name: Groups
      type: string
    - jsonPath: .status.volumes
      name: Volumes
      type: integer
    - jsonPath: .status.conditions[?(@.type=="Scheduled")].status
      name: Scheduled
      type: string
    - jsonPath: .status.lastScheduleTime
      name: Last Run
      type: date
    - jsonPath: .status.nextScheduleTime
      name: Next Run
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A task that runs on volumes on a schedule, such as taking snapshots.
        properties:
          spec:
            description: Task and schedule of the job.
            properties:
              backupTarget:
                description: >-
                  BackupTarget of the tasks `backup` and `system-backup`. If empty, the target
                  `default` is used.
                maxLength: 63
                type: string
              concurrency:
                default: 5
                description: Maximum number of volumes processed concurrently. Defaults to 5.
                format: int32
                maximum: 1000.0
                minimum: 1.0
                type: integer
              droppable:
                description: |-
                  For the task `snapshot`, whether new snapshots are droppable. They then reserve no space, and a disk deletes them if a write
                  would otherwise fail.
                type: boolean
              freeze:
                description: |-
                  For the tasks `snapshot`, `backup` and `system-backup`, whether a mounted file system is frozen while its snapshot is taken,
                  for at most 30 seconds. Otherwise, it is only flushed.
                type: boolean
              fullBackupInterval:
                description: >-
                  For the task `backup`, makes every Nth run a full backup. With 0, backups are
                  incremental whenever possible.
                format: int32
                maximum: 1000000.0
                minimum: 0.0
                type: integer
              groups:
                description: |-
                  Groups of volumes to which the job applies, in addition to the volumes that are labeled with the job itself. The
                  group `default` contains all volumes without a job or group label. For the task `backup`, it also contains those whose
                  labels select no backup job, unless they disable that group.
                items:
                  maxLength: 63
                  minLength: 1
                  pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                  type: string
                maxItems: 16
                type: array
                x-kubernetes-list-type: set
              retain:
                description: |-
                  Number of most recent snapshots or backups to keep per volume. 0 means no limit by count. The newest is always
                  kept.
                format: int32
                maximum: 500.0
                minimum: 0.0
                type: integer
              retainSeconds:
                description: >-
                  Maximum age of a snapshot or backup, in seconds. 0 means no limit by age. The
                  newest is always kept.
                format: int64
                maximum: 3155760000.0
                minimum: 0.0
                type: integer
              runNow:
                description: |-
                  Set this to a new value to trigger a run outside the schedule. The value is copied to `status.lastRunNow` when the
                  run starts.
                maxLength: 64
                type: string
              schedule:
                description: |-
                  Schedule in cron format (minute, hour, day of month, month, day of week), optionally with a leading field for
                  seconds. Also accepts `@hourly`, `@daily`, `@weekly`, `@monthly` and `@yearly`. The `Scheduled` condition
                  reports whether the schedule is valid.
                maxLength: 128
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: >-
                    schedule must have five fields separated by single spaces, such as '0 3 * * *',
                    or six with seconds first, or be one of @hourly, @daily, @weekly, @monthly,
                    @yearly
                  rule: >-
                    self.matches('^(@(yearly|annually|monthly|weekly|daily|hourly)|[^ ]+( [^
                    ]+){4,5})$')
              startingDeadlineSeconds:
                default: 600
                description: |-
                  Maximum delay with which a run may start on a volume, in seconds. Only the latest missed run is made up, and
                  only within this deadline. Defaults to 600.
                format: int64
                maximum: 604800.0
                minimum: 1.0
                type: integer
              suspend:
                default: false
                description: >-
                  Whether scheduled runs are skipped. Skipped runs are not made up when the job
                  is resumed.
                type: boolean
              task:
                description: Task to run on each volume.
                enum:
                - snapshot
                - snapshot-cleanup
                - snapshot-delete
                - filesystem-trim
                - backup
                - system-backup
                type: string
              timeZone:
                default: UTC
                description: IANA time zone of the schedule, such as `Europe/Vienna`. Defaults to `UTC`.
                maxLength: 64
                minLength: 1
                type: string
            required:
            - schedule
            - task
            type: object
            x-kubernetes-validations:
            - message: >-
                retain or retainSeconds must be given with this task, to specify which
                snapshots or backups are kept
              rule: >-
                self.task in ['snapshot-cleanup', 'filesystem-trim'] || (has(self.retain) &&
                self.retain > 0) || (has(self.retainSeconds) && self.retainSeconds > 0)
            - message: backupTarget applies only to the tasks backup and system-backup
              rule: self.task in ['backup', 'system-backup'] || !has(self.backupTarget)
            - message: fullBackupInterval applies only to the task backup
              rule: self.task == 'backup' || !has(self.fullBackupInterval)
            - message: droppable applies only to the task snapshot
              rule: self.task == 'snapshot' || !has(self.droppable) || !self.droppable
            - message: freeze applies only to the tasks snapshot, backup and system-backup
              rule: >-
                self.task in ['snapshot', 'backup', 'system-backup'] || !has(self.freeze) ||
                !self.freeze
            - message: >-
                retain and retainSeconds do not apply to snapshot-cleanup, which deletes only
                lost snapshots and those of deleted jobs
              rule: >-
                self.task != 'snapshot-cleanup' || ((!has(self.retain) || self.retain == 0) &&
                (!has(self.retainSeconds) || self.retainSeconds == 0))
            - message: >-
                retain and retainSeconds do not apply to filesystem-trim, which deletes no
                snapshots
              rule: >-
                self.task != 'filesystem-trim' || ((!has(self.retain) || self.retain == 0) &&
                (!has(self.retainSeconds) || self.retainSeconds == 0))
          status:
            description: Observed state of the job.
            nullable: true
            properties:
              activeSchedule:
                description: Active schedule and its time zone. Unset if no schedule is active.
                type: string
              conditions:
                description: Conditions of the job.
                items:
                  description: One aspect of the object's current state.
                  properties:
                    lastTransitionTime:
                      description: Time at which the status last changed.
                      format: date-time
                      type: string
                    message:
                      description: Human-readable explanation of the status.
                      type: string
                    reason:
                      description: Machine-readable reason for the status, in CamelCase.
                      type: string
                    status:
                      description: "Status of the condition: True, False or Unknown."
                      enum:
                      - "True"
                      - "False"
                      - Unknown
                      type: string
                    type:
                      description: Type of the condition, in CamelCase.
                      maxLength: 64
                      minLength: 1
                      type: string
                  required:
                  - lastTransitionTime
                  - status
                  - type
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              lastRunNow:
                description: Latest value of `spec.runNow` for which a run has started.
                maxLength: 64
                type: string
              lastScheduleTime:
                description: Time at which the latest run was due.
                format: date-time
                nullable: true
                type: string
              lastStartTime:
                description: Time at which the latest run started.
                format: date-time
                nullable: true
                type: string
              nextScheduleTime:
                description: Time at which the next run is due.
                format: date-time
                nullable: true
                type: string
              ownerID:
                description: Node whose manager reconciles this object.
                type: string
              processedUntil:
                description: Time up to which all due runs have been started or skipped.
                format: date-time
                nullable: true
                type: string
              run:
                description: Number of the latest run, or 0 before the first one.
                format: int32
                maximum: 2000000000.0
                minimum: 0.0
                type: integer
              volumes:
                description: Number of volumes that the job covers.
                format: int32
                maximum: 2000000000.0
                minimum: 0.0
                nullable: true
                type: integer
            type: object
            x-kubernetes-validations:
            - message: run must not decrease
              rule: "!has(oldSelf.run) || (has(self.run) && self.run >= oldSelf.run)"
        required:
        - spec
        title: RecurringJob
        type: object
        x-kubernetes-validations:
        - message: >-
            metadata.name must be at most 63 lower-case letters, digits and '-', beginning
            and ending with a letter or digit
          rule: >-
            self.metadata.name.size() <= 63 &&
            self.metadata.name.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')
    served: true
    storage: true
    subresources:
      status: {}
  - additionalPrinterColumns:
    - jsonPath: .spec.task
      name: Task
      type: string
    - jsonPath: .spec.when.cron
      name: Schedule
      type: string
    - jsonPath: .spec.when.timeZone
      name: Time Zone
      type: string
    - jsonPath: .spec.groups
      name: Groups
      type: string
    - jsonPath: .status.volumes
      name: Volumes
      type: integer
    - jsonPath: .status.conditions[?(@.type=="Scheduled")].status
      name: Scheduled
      type: string
    - jsonPath: .status.lastScheduleTime
      name: Last Run
      type: date
    - jsonPath: .status.nextScheduleTime
      name: Next Run
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1preview
    schema:
      openAPIV3Schema:
        description: A task that runs on volumes on a schedule, such as taking snapshots.
        properties:
          spec:
            description: Task and schedule of the job.
            properties:
              backupTarget:
                description: >-
                  BackupTarget of the tasks `backup` and `system-backup`. If empty, the target
                  `default` is used.
                maxLength: 63
                type: string
              concurrency:
                default: 5
                description: Maximum number of volumes processed concurrently. Defaults to 5.
                format: int32
                maximum: 1000.0
                minimum: 1.0
                type: integer
              droppable:
                description: |-
                  For the task `snapshot`, whether new snapshots are droppable. They then reserve no space, and a disk deletes them if a write
                  would otherwise fail.
                type: boolean
              freeze:
                description: |-
                  For the tasks `snapshot`, `backup` and `system-backup`, whether a mounted file system is frozen while its snapshot is taken,
                  for at most 30 seconds. Otherwise, it is only flushed.
                type: boolean
              fullBackupInterval:
                description: >-
                  For the task `backup`, makes every Nth run a full backup. With 0, backups are
                  incremental whenever possible.
                format: int32
                maximum: 1000000.0
                minimum: 0.0
                type: integer
              groups:
                description: |-
                  Groups of volumes to which the job applies, in addition to the volumes that are labeled with the job itself. The
                  group `default` contains all volumes without a job or group label. For the task `backup`, it also contains those whose
                  labels select no backup job, unless they disable that group.
                items:
                  maxLength: 63
                  minLength: 1
                  pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                  type: string
                maxItems: 16
                type: array
                x-kubernetes-list-type: set
              retention:
                description: Snapshot retention policy.
                properties:
                  count:
                    description: |-
                      Number of most recent snapshots or backups to keep per volume. 0 means no limit by count. The newest is always
                      kept.
                    format: int32
                    maximum: 500.0
                    minimum: 0.0
                    type: integer
                  seconds:
                    description: >-
                      Maximum age of a snapshot or backup, in seconds. 0 means no limit by age. The
                      newest is always kept.
                    format: int64
                    maximum: 3155760000.0
                    minimum: 0.0
                    type: integer
                type: object
              runNow:
                description: |-
                  Set this to a new value to trigger a run outside the schedule. The value is copied to `status.lastRunNow` when the
                  run starts.
                maxLength: 64
                type: string
              startingDeadlineSeconds:
                default: 600
                description: |-
                  Maximum delay with which a run may start on a volume, in seconds. Only the latest missed run is made up, and
                  only within this deadline. Defaults to 600.
                format: int64
                maximum: 604800.0
                minimum: 1.0
                type: integer
              suspend:
                default: false
                description: >-
                  Whether scheduled runs are skipped. Skipped runs are not made up when the job
                  is resumed.
                type: boolean
              task:
                description: Task to run on each volume.
                enum:
                - snapshot
                - snapshot-cleanup
                - snapshot-delete
                - filesystem-trim
                - backup
                - system-backup
                type: string
              when:
                description: Schedule of the job.
                properties:
                  cron:
                    description: |-
                      Schedule in cron format (minute, hour, day of month, month, day of week), optionally with a leading field for
                      seconds. Also accepts `@hourly`, `@daily`, `@weekly`, `@monthly` and `@yearly`. The `Scheduled` condition
                      reports whether the schedule is valid.
                    maxLength: 128
                    minLength: 1
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        schedule must have five fields separated by single spaces, such as '0 3 * * *',
                        or six with seconds first, or be one of @hourly, @daily, @weekly, @monthly,
                        @yearly
                      rule: >-
                        self.matches('^(@(yearly|annually|monthly|weekly|daily|hourly)|[^ ]+( [^
                        ]+){4,5})$')
                  timeZone:
                    default: UTC
                    description: IANA time zone of the schedule, such as `Europe/Vienna`. Defaults to `UTC`.
                    maxLength: 64
                    minLength: 1
                    type: string
                required:
                - cron
                type: object
            required:
            - task
            - when
            type: object
            x-kubernetes-validations:
            - message: >-
                retention is required for the tasks snapshot, snapshot-delete, backup and
                system-backup, and not allowed for other tasks
              rule: >-
                (self.task in ['snapshot', 'snapshot-delete', 'backup', 'system-backup']) ==
                (has(self.retention) && ((has(self.retention.count) && self.retention.count > 0) ||
                (has(self.retention.seconds) && self.retention.seconds > 0)))
          status:
            description: Observed state of the job.
            nullable: true
            properties:
              activeSchedule:
                description: Active schedule and its time zone. Unset if no schedule is active.
                type: string
              conditions:
                description: Conditions of the job.
                items:
                  description: One aspect of the object's current state.
                  properties:
                    lastTransitionTime:
                      description: Time at which the status last changed.
                      format: date-time
                      type: string
                    message:
                      description: Human-readable explanation of the status.
                      type: string
                    reason:
                      description: Machine-readable reason for the status, in CamelCase.
                      type: string
                    status:
                      description: "Status of the condition: True, False or Unknown."
                      enum:
                      - "True"
                      - "False"
                      - Unknown
                      type: string
                    type:
                      description: Type of the condition, in CamelCase.
                      maxLength: 64
                      minLength: 1
                      type: string
                  required:
                  - lastTransitionTime
                  - status
                  - type
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              lastRunNow:
                description: Latest value of `spec.runNow` for which a run has started.
                maxLength: 64
                type: string
              lastScheduleTime:
                description: Time at which the latest run was due.
                format: date-time
                nullable: true
                type: string
              lastStartTime:
                description: Time at which the latest run started.
                format: date-time
                nullable: true
                type: string
              nextScheduleTime:
                description: Time at which the next run is due.
                format: date-time
                nullable: true
                type: string
              ownerID:
                description: Node whose manager reconciles this object.
                type: string
              processedUntil:
                description: Time up to which all due runs have been started or skipped.
                format: date-time
                nullable: true
                type: string
              run:
                description: Number of the latest run, or 0 before the first one.
                format: int32
                maximum: 2000000000.0
                minimum: 0.0
                type: integer
              volumes:
                description: Number of volumes that the job covers.
                format: int32
                maximum: 2000000000.0
                minimum: 0.0
                nullable: true
                type: integer
            type: object
            x-kubernetes-validations:
            - message: run must not decrease
              rule: "!has(oldSelf.run) || (has(self.run) && self.run >= oldSelf.run)"
        required:
        - spec
        title: RecurringJob
        type: object
        x-kubernetes-validations:
        - message: >-
            metadata.name must be at most 63 lower-case letters, digits and '-', beginning
            and ending with a letter or digit
          rule: >-
            self.metadata.name.size() <= 63 &&
            self.metadata.name.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')
    served: true
    storage: false
    subresources:
      status: {}
