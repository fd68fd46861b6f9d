#!/bin/bash
# Usage: postgres-image.sh NAME
# Builds a stand-in for the official PostgreSQL image from this machine's PostgreSQL, and imports it on all native nodes, which cannot pull
# images. Like the official image, it initializes $PGDATA with $POSTGRES_PASSWORD, and runs the server as the user postgres.
set -euo pipefail
# The image builder leaks mounts.
[ -n "${HAS_OWN_MOUNTS:-}" ] || HAS_OWN_MOUNTS=1 exec unshare --mount "$0" "$@"
cluster=$(dirname "$0")/../interop/kubelet/cluster.sh
programs=$(printf '%s\n' /usr/lib/postgresql/*/bin | sort -V | tail -n 1)
[ -x "$programs/initdb" ] || { echo "PostgreSQL is missing; install the package postgresql" >&2 && exit 1; }
work=$WORK/postgres-image
image=$work/root
builder=(buildah --root "$work/storage" --runroot "$work/run")

if [ ! -f "$work/image.tar" ]; then
	rm -rf "$work"
	mkdir -p "$image"/{bin,etc,var/lib/postgresql}
	install -d -m 1777 "$image"/{tmp,var/run/postgresql}
	files=("$programs"/{initdb,pg_isready,postgres,psql} "${programs%/bin}"/lib/{dict_snowball,plpgsql}.so /usr/bin/setpriv)
	mapfile -t libraries < <(ldd "${files[@]}" | grep -o '\s/[^ ]*' | tr -d ' \t' | sort -u)
	cp -RL --parents "${files[@]}" "${libraries[@]}" /usr/share/postgresql /usr/share/zoneinfo/UTC "$image"
	cp "$(command -v busybox)" "$image/bin"
	for applet in chown mkdir sh; do ln -s busybox "$image/bin/$applet"; done
	printf 'root:x:0:0::/root:/bin/sh\npostgres:x:999:999::/var/lib/postgresql:/bin/sh\n' >"$image/etc/passwd"
	printf 'root:x:0:\npostgres:x:999:\n' >"$image/etc/group"
	cat >"$image/entrypoint" <<-'EOF'
		mkdir -p -m 700 "$PGDATA"
		chown postgres:postgres "$PGDATA"
		as_postgres='/usr/bin/setpriv --reuid 999 --regid 999 --clear-groups'
		if [ ! -s "$PGDATA/PG_VERSION" ]; then
			echo "${POSTGRES_PASSWORD:?}" >/tmp/password
			$as_postgres initdb --pwfile /tmp/password
			echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
		fi
		exec $as_postgres postgres -c 'listen_addresses=*'
	EOF
	cat >"$work/Containerfile" <<-EOF
		FROM scratch
		COPY . /
		ENV PATH=$programs:/bin PGDATA=/var/lib/postgresql/data
		STOPSIGNAL SIGINT
		ENTRYPOINT ["sh", "-e", "/entrypoint"]
	EOF
	"${builder[@]}" build -q --isolation chroot -t "$1" -f "$work/Containerfile" "$image" >/dev/null
	"${builder[@]}" push -q -D "$1" "oci-archive:$work/image.new:$1"
	mv "$work"/image.{new,tar}
fi
for number in $(seq "$NODES"); do "$cluster" node "node-$number" ctr -n k8s.io images import - <"$work/image.tar" >/dev/null; done
