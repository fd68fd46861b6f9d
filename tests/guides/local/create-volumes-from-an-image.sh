# shellcheck shell=bash
# Nodes download images from loopback addresses only on request.
ip address add 192.0.2.1/32 dev lo
mkdir www
head -c 4M /dev/urandom >debian.raw
truncate -s 64M debian.raw
qemu-img convert -O qcow2 debian.raw www/debian.qcow2
busybox httpd -p 192.0.2.1:8080 -h www
IMAGE_CHECKSUM=$(sha512sum www/debian.qcow2 | cut -d ' ' -f 1)
export IMAGE_URL=http://192.0.2.1:8080/debian.qcow2 IMAGE_CHECKSUM
cluster --disk-size 20GiB

follow
qemu-img compare debian.raw vm-1.qcow2
addax backing-image ls -o json | jq -e 'length == 0'
