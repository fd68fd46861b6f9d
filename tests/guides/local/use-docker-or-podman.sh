# shellcheck shell=bash
# The guest tests run Podman. This script sends the requests of a container engine to the plugin.
cluster
addax volume-plugin &
plugin() { curl -sSf --unix-socket /run/docker/plugins/addax.sock --data "$2" "http://plugin/VolumeDriver.$1"; }
eventually test -S /run/docker/plugins/addax.sock
plugin Create '{"Name": "data", "Opts": {"size": "10GiB"}}'
plugin Mount '{"Name": "data", "ID": "web"}'

follow '4. Check the result' | tee output
grep -q /run/addax-volumes output

plugin Unmount '{"Name": "data", "ID": "web"}'
plugin Remove '{"Name": "data"}'
addax trash ls | grep -w data
