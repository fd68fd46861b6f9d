#!/bin/sh
# Runs fio in a QEMU guest on the vhost-user-blk disk of a volume (x86-64). The guest is built from this machine's
# kernel, BusyBox and fio, and returns its results on a second disk. See README.md.
# shellcheck source=rig.inc.sh
. "$(dirname "$0")/rig.inc.sh"

need qemu-system-x86_64 busybox
kernel=${KERNEL:-/boot/vmlinuz-$(uname -r)}
modules=${MODULES:-/lib/modules/$(uname -r)}
if [ ! -r "$kernel" ] || [ ! -r "$modules/modules.dep" ]; then fail "cannot read $kernel or $modules: set KERNEL and MODULES"; fi
volume vhost
prepare filename=/dev/vda

root=$scratch/root
mkdir "$root" "$root/bin" "$root/dev" "$root/proc" "$root/sys" "$root/tmp"
cp -r "$out" "$root/jobs"
for program in "$(command -v busybox)" "$(command -v fio)"; do
	cp "$program" "$root/bin"
	ldd "$program" 2>/dev/null | grep -o '/[^ ]*' | xargs -r cp -L --parents -t "$root"
done
# Built-in drivers have no entry in modules.dep.
to=$root/lib/modules/$(basename "$modules")
mkdir -p "$to"
grep -E '^[^:]*/virtio_(pci|blk)\.ko' "$modules/modules.dep" | tr -s ': ' '\n' | sort -u | (cd "$modules" && xargs -r cp --parents -t "$to")
cat >"$root/init" <<'INIT'
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t devtmpfs dev /dev; mount -t proc proc /proc; mount -t sysfs sys /sys
depmod; modprobe -q virtio_pci; modprobe -q virtio_blk
cd /jobs && sh run && touch complete
tar cf /dev/vdb .
poweroff -f
INIT
chmod +x "$root/init"
(cd "$root" && find . | busybox cpio -o -H newc >"$scratch/initrd" 2>/dev/null)
truncate -s 64M "$scratch/results"

qemu-system-x86_64 -nodefaults -no-reboot -display none -serial stdio -accel "${ACCEL:-kvm}" -cpu max -smp "${QUEUES:-4}" \
	-machine q35,memory-backend=ram -object memory-backend-memfd,id=ram,size=2G,share=on \
	-kernel "$kernel" -initrd "$scratch/initrd" -append 'console=ttyS0 quiet panic=-1' \
	-chardev "socket,id=disk,path=$(endpoint path),reconnect=1" -device vhost-user-blk-pci,chardev=disk,queue-size=256 \
	-drive "file=$scratch/results,format=raw,if=none,id=results" -device virtio-blk-pci,drive=results </dev/null >&2
tar xmf "$scratch/results" -C "$out"
rm "$out/complete" 2>/dev/null || fail "fio has failed in the guest; see $out"
summarize
