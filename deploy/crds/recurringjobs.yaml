apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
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
        description: What is done to volumes again and again, by a schedule.
        properties:
          spec:
            description: What is to be done, and when.
            properties:
              concurrency:
                default: 5
                description: On how many volumes at once.
                format: int32
                maximum: 1000.0
                minimum: 1.0
                type: integer
              groups:
                description: |-
                  Groups of volumes that the job is for, beside the volumes that name it. `default` is the group of those without
                  any label for jobs.
                items:
                  maxLength: 63
                  minLength: 1
                  pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                  type: string
                maxItems: 16
                type: array
                x-kubernetes-list-type: set
              retain:
                description: >-
                  How many snapshots of a volume stay, the newest; 0 for no limit by count. The
                  newest one always stays.
                format: int32
                maximum: 500.0
                minimum: 0.0
                type: integer
              retainSeconds:
                description: >-
                  How old a snapshot may become, in seconds; 0 for no limit by age. The newest
                  one always stays.
                format: int64
                maximum: 3155760000.0
                minimum: 0.0
                type: integer
              runNow:
                description: |-
                  Asks for a run beside the schedule: any text that was not here before. `status.lastRunNow` has it once the run has
                  begun.
                maxLength: 64
                type: string
              schedule:
                description: |-
                  When: five fields (minute, hour, day of the month, month, day of the week), or six with the second first, as
                  cron has them; or `@hourly`, `@daily`, `@weekly`, `@monthly`, `@yearly`. The condition `Scheduled` says whether
                  it can be read.
                maxLength: 128
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: >-
                    schedule must have five fields, or six with the second first, with one space
                    between them, such as '0 3 * * *', or be one of @hourly, @daily, @weekly, @monthly,
                    @yearly
                  rule: >-
                    self.matches('^(@(yearly|annually|monthly|weekly|daily|hourly)|[^ ]+( [^
                    ]+){4,5})$')
              startingDeadlineSeconds:
                default: 600
                description: |-
                  How late a run may begin on a volume, in seconds. Of the runs that were missed only the latest is made up for,
                  and only within this time.
                format: int64
                maximum: 604800.0
                minimum: 1.0
                type: integer
              suspend:
                default: false
                description: >-
                  Whether runs are left out for now. Those that were due meanwhile are not made
                  up for.
                type: boolean
              task:
                description: What is done.
                enum:
                - snapshot
                - snapshot-cleanup
                - snapshot-delete
                - filesystem-trim
                type: string
              timeZone:
                default: UTC
                description: The time zone of the schedule, as `Europe/Vienna`.
                maxLength: 64
                minLength: 1
                type: string
            required:
            - schedule
            - task
            type: object
            x-kubernetes-validations:
            - message: "retain or retainSeconds must be given with this task: it says which snapshots stay"
              rule: >-
                self.task in ['snapshot-cleanup', 'filesystem-trim'] || (has(self.retain) &&
                self.retain > 0) || (has(self.retainSeconds) && self.retainSeconds > 0)
            - message: >-
                retain and retainSeconds mean nothing to snapshot-cleanup, which deletes only
                what nobody keeps any more
              rule: >-
                self.task != 'snapshot-cleanup' || ((!has(self.retain) || self.retain == 0) &&
                (!has(self.retainSeconds) || self.retainSeconds == 0))
            - message: >-
                retain and retainSeconds mean nothing to filesystem-trim, which deletes no
                snapshots
              rule: >-
                self.task != 'filesystem-trim' || ((!has(self.retain) || self.retain == 0) &&
                (!has(self.retainSeconds) || self.retainSeconds == 0))
          status:
            description: How far the job is.
            nullable: true
            properties:
              lastStartTime:
                description: When the latest run began.
                format: date-time
                nullable: true
                type: string
              conditions:
                description: Facts about the job.
                items:
                  description: A fact about the object, with its reason.
                  properties:
                    lastTransitionTime:
                      description: When the status last changed.
                      format: date-time
                      type: string
                    message:
                      description: One sentence for people.
                      type: string
                    reason:
                      description: One CamelCase word for the cause, meant for programs.
                      type: string
                    status:
                      description: Whether the fact holds.
                      enum:
                      - "True"
                      - "False"
                      - Unknown
                      type: string
                    type:
                      description: Name of the fact, in CamelCase.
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
              following:
                description: The schedule that is followed, with its time zone; absent when none is.
                type: string
              processedUntil:
                description: What was due until then has been begun, or left out.
                format: date-time
                nullable: true
                type: string
              nextScheduleTime:
                description: When the next run is due.
                format: date-time
                nullable: true
                type: string
              ownerID:
                description: The node whose manager acts on this object.
                type: string
              lastRunNow:
                description: The latest `spec.runNow` for which a run has begun.
                maxLength: 64
                type: string
              run:
                description: Number of the latest run; 0 before the first.
                format: int32
                maximum: 2000000000.0
                minimum: 0.0
                type: integer
              lastScheduleTime:
                description: When the latest run was due.
                format: date-time
                nullable: true
                type: string
            type: object
            x-kubernetes-validations:
            - message: run never falls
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
        description: What is done to volumes again and again, by a schedule.
        properties:
          spec:
            description: What is to be done, and when.
            properties:
              concurrency:
                default: 5
                description: On how many volumes at once.
                format: int32
                maximum: 1000.0
                minimum: 1.0
                type: integer
              groups:
                description: |-
                  Groups of volumes that the job is for, beside the volumes that name it. `default` is the group of those without
                  any label for jobs.
                items:
                  maxLength: 63
                  minLength: 1
                  pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                  type: string
                maxItems: 16
                type: array
                x-kubernetes-list-type: set
              retention:
                description: Which snapshots stay.
                properties:
                  count:
                    description: >-
                      How many snapshots of a volume stay, the newest; 0 for no limit by count. The
                      newest one always stays.
                    format: int32
                    maximum: 500.0
                    minimum: 0.0
                    type: integer
                  seconds:
                    description: >-
                      How old a snapshot may become, in seconds; 0 for no limit by age. The newest
                      one always stays.
                    format: int64
                    maximum: 3155760000.0
                    minimum: 0.0
                    type: integer
                type: object
              runNow:
                description: |-
                  Asks for a run beside the schedule: any text that was not here before. `status.lastRunNow` has it once the run has
                  begun.
                maxLength: 64
                type: string
              startingDeadlineSeconds:
                default: 600
                description: |-
                  How late a run may begin on a volume, in seconds. Of the runs that were missed only the latest is made up for,
                  and only within this time.
                format: int64
                maximum: 604800.0
                minimum: 1.0
                type: integer
              suspend:
                default: false
                description: >-
                  Whether runs are left out for now. Those that were due meanwhile are not made
                  up for.
                type: boolean
              task:
                description: What is done.
                enum:
                - snapshot
                - snapshot-cleanup
                - snapshot-delete
                - filesystem-trim
                type: string
              when:
                description: When it runs.
                properties:
                  cron:
                    description: |-
                      When: five fields (minute, hour, day of the month, month, day of the week), or six with the second first, as
                      cron has them; or `@hourly`, `@daily`, `@weekly`, `@monthly`, `@yearly`. The condition `Scheduled` says whether
                      it can be read.
                    maxLength: 128
                    minLength: 1
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        schedule must have five fields, or six with the second first, with one space
                        between them, such as '0 3 * * *', or be one of @hourly, @daily, @weekly, @monthly,
                        @yearly
                      rule: >-
                        self.matches('^(@(yearly|annually|monthly|weekly|daily|hourly)|[^ ]+( [^
                        ]+){4,5})$')
                  timeZone:
                    default: UTC
                    description: The time zone of the schedule, as `Europe/Vienna`.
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
                retention must be given with the tasks snapshot and snapshot-delete, and with
                no other
              rule: >-
                (self.task in ['snapshot', 'snapshot-delete']) == (has(self.retention) &&
                ((has(self.retention.count) && self.retention.count > 0) ||
                (has(self.retention.seconds) && self.retention.seconds > 0)))
          status:
            description: How far the job is.
            nullable: true
            properties:
              lastStartTime:
                description: When the latest run began.
                format: date-time
                nullable: true
                type: string
              conditions:
                description: Facts about the job.
                items:
                  description: A fact about the object, with its reason.
                  properties:
                    lastTransitionTime:
                      description: When the status last changed.
                      format: date-time
                      type: string
                    message:
                      description: One sentence for people.
                      type: string
                    reason:
                      description: One CamelCase word for the cause, meant for programs.
                      type: string
                    status:
                      description: Whether the fact holds.
                      enum:
                      - "True"
                      - "False"
                      - Unknown
                      type: string
                    type:
                      description: Name of the fact, in CamelCase.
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
              following:
                description: The schedule that is followed, with its time zone; absent when none is.
                type: string
              processedUntil:
                description: What was due until then has been begun, or left out.
                format: date-time
                nullable: true
                type: string
              nextScheduleTime:
                description: When the next run is due.
                format: date-time
                nullable: true
                type: string
              ownerID:
                description: The node whose manager acts on this object.
                type: string
              lastRunNow:
                description: The latest `spec.runNow` for which a run has begun.
                maxLength: 64
                type: string
              run:
                description: Number of the latest run; 0 before the first.
                format: int32
                maximum: 2000000000.0
                minimum: 0.0
                type: integer
              lastScheduleTime:
                description: When the latest run was due.
                format: date-time
                nullable: true
                type: string
            type: object
            x-kubernetes-validations:
            - message: run never falls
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
