# shellcheck shell=bash
# shellcheck disable=SC2154  # run.sh sets $root.
for node in 1 2 3; do ip address add 192.0.2.1$node/32 dev lo; done
cluster --address 192.0.2.11 --disk-size 256MiB
helm package "$root/deploy" >/dev/null
export RUNBOOKS=https://git.example/addax/docs/runbooks PROMETHEUS=http://127.0.0.1:9090

# There is no Prometheus Operator, so the chart is only rendered with the page's values.
(
	# shellcheck disable=SC2317,SC2329  # The page's shell calls this function.
	helm() { command helm template "${@:2:4}" "${@:7}" >rendered.yaml; }
	export -f helm
	follow 'On Kubernetes'
)
for text in 'kind: ServiceMonitor' '"release":"prometheus"' "runbook_url: $RUNBOOKS/AddaxDiskFull.md" 'addax.json:'; do grep -qF "$text" rendered.yaml; done

follow 'On plain hosts'
prometheus --config.file addax-prometheus.yml --web.listen-address "${PROMETHEUS#http://}" &>prometheus.log &
all_report() { [[ $(promtool query instant $PROMETHEUS 'sum(addax_manager_current)' 2>&1) = *'=> 3 '* ]]; }
eventually all_report
follow '2. Check the metrics'

curl -fsS $PROMETHEUS/api/v1/rules | jq -r '.data.groups[].rules[].annotations.runbook_url' >links
[ -s links ]
while read -r link; do [ -f "$root/docs/runbooks/${link#"$RUNBOOKS"/}" ] || fail "there is no runbook for $link"; done <links
jq -e .panels addax/monitoring/dashboard.json >/dev/null
