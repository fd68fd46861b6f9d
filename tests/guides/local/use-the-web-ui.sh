# shellcheck shell=bash
# The browser tests cover the UI's own files, which need Node.js to build.
mkdir ui && echo '<html></html>' >ui/index.html
export ADDAX_UI_DIR=$PWD/ui
cluster --disk-size 256MiB
addax -q volume create data --size 64MiB

follow '1. Log in' | tee link
url=$(grep -o 'http://[^/]*' link)
log_in() { curl -fsS --json "{\"code\": \"$(sed -n 's/.*#login=//p' link)\"}" -H "Origin: $url" "$url/ui/login" | jq -er .token; }
token=$(log_in)
curl -fsS "$url" | grep -qi '<html'
curl -fsS -H "Authorization: Bearer $token" "$url/ui/session"
if log_in 2>/dev/null; then fail "the link has worked twice"; fi
