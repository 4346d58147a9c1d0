#!/bin/sh
set -eu

# The disk gets its name last, so that an interrupted first start begins again.
if [ ! -e /disk/disk.qcow2 ]; then
    qemu-img convert -O qcow2 /first.img /disk/new.qcow2
    qemu-img resize -q /disk/new.qcow2 "$DISK_SIZE"
    sync /disk/new.qcow2
    mv /disk/new.qcow2 /disk/disk.qcow2
    sync /disk
fi

mkfifo /run/monitor.in /run/monitor.out
qemu-system-x86_64 -accel kvm -accel tcg -cpu max -display none -serial stdio -monitor pipe:/run/monitor \
    -drive file=/disk/disk.qcow2,format=qcow2,if=virtio,discard=unmap "$@" &
qemu=$!

# At SIGTERM, qemu would cut the power. Press the power button instead.
trap 'echo system_powerdown >/run/monitor.in; wait "$qemu"; exit' TERM
wait "$qemu"
