# shellcheck shell=bash
# `install` of common.sh follows step 2, and images.sh follows step 3 if there is a release.
follow '4. Check the nodes'
follow '5. Write to a volume'
first=$(inside writer 'until [ -s /data/log ]; do sleep 1; done; head -n 1 /data/log')
follow '6. Survive a failure'
# shellcheck disable=SC2016  # for the pod's shell
inside writer 'before=$(wc -l </data/log); until [ "$(wc -l </data/log)" -gt $((before + 1)) ]; do sleep 1; done'
is "the first line" "$(inside writer 'head -n 1 /data/log')" "$first"
is "the phase of the writer" "$(kubectl get pod writer -o 'jsonpath={.status.phase}')" Running
follow 'Clean up'
all_is_gone
