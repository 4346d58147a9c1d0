// A virtual machine as a service, with its disk in a volume.

export const project = "vm";

export function configure(cluster) {
  cluster.service("guest", {
    build: ".",
    // boot.sh passes its arguments on to qemu. Each `hostfwd` makes a port of the guest a port of the service.
    command: ["sh", "/boot.sh", "-m", "512M", "-smp", "1", "-nic", "user,model=virtio-net-pci,hostfwd=tcp::22-:22"],
    env: { DISK_SIZE: "10G" },
    volumes: ["disk:/disk", "./boot.sh:/boot.sh:ro"],
    tmpfs: ["/run"],
    devices: ["/dev/kvm"],
    reserve: { memory: "640MiB" },
    ports: [22],
    stop: { timeout: "2m" },
  });
}
