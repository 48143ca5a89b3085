# shellcheck shell=bash
# Builds and boots an emulated Debian 12 machine with no network device. The scripts that read this file with `.` set `clients` and `work`.
# shellcheck disable=SC2154
disk_id=00000000-0000-4000-8000-000000000001

# install_guest NAME PACKAGES: builds the image in target/clients/NAME. At boot, it runs `boots.sh` from its second disk.
install_guest() {
    local packages=systemd-sysv,udev,dbus,kmod,tiny-initramfs,linux-image-cloud-amd64,iproute2,procps,curl,$2
    has_root || { echo "Building the guest's image needs root." >&2 && exit 1; }
    install_debian "$clients/qemu" qemu-system-x86 mmdebstrap
    guest=$clients/$1
    install_once "$guest" "Debian 12 with $packages ($(cat tests/guest/*.service | cksum))" build_image
}

# bootstrap_debian VARIANT PACKAGES DIRECTORY
bootstrap_debian() {
    "$clients/qemu/bin/mmdebstrap" --variant="$1" --aptopt='Acquire::Check-Valid-Until "false"' --include="$2" bookworm "$3"
}

build_image() {
    bootstrap_debian apt "$packages" "$1/tree" || return
    cp "$1/tree/boot/vmlinuz-"* "$1/kernel" && cp "$1/tree/boot/initrd.img-"* "$1/initrd" || return
    cp tests/guest/*.service "$1/tree/etc/systemd/system"
    ln -s ../guest-test.service ../guest-network.service "$1/tree/etc/systemd/system/multi-user.target.wants"
    echo guest >"$1/tree/etc/hostname"
    printf '127.0.0.1 localhost guest\n10.0.0.11 secrets.example.com\n' >"$1/tree/etc/hosts"
    : >"$1/tree/etc/resolv.conf"
    mkfs.ext4 -q -U "$disk_id" -d "$1/tree" "$1/disk" 4G && rm -r "$1/tree"
}

# Kills the guest, and all other background jobs.
cut_power() {
    local running
    running=$(jobs -p)
    # shellcheck disable=SC2086
    [[ -z $running ]] || { kill -KILL $running && wait; } 2>/dev/null || true
}

# start_guest BOOT OPTION...: boots $work/disk in the background, with $work/input.img as its second disk.
start_guest() {
    local qemu=$clients/qemu/files/usr
    : >"$work/output"
    QEMU_MODULE_DIR=$(echo "$qemu/lib/"*"-gnu/qemu") "$clients/qemu/bin/qemu-system-x86_64" -L "$qemu/share/qemu" -L "$qemu/share/seabios" \
        -accel tcg -machine q35 -cpu Westmere -smp 2 -nic none -display none -vga none -no-reboot "${@:2}" \
        -kernel "$guest/kernel" -initrd "$guest/initrd" \
        -append "root=UUID=$disk_id rw console=ttyS0 mitigations=off panic=-1 systemd.setenv=BOOT=$1" \
        -drive "file=$work/disk,format=raw,if=none,id=disk,cache=unsafe" -device nvme,drive=disk,serial=1 \
        -drive "file=$work/input.img,format=raw,if=virtio,readonly=on" -device virtio-rng-pci \
        -serial "file:$work/console" -serial "file:$work/output" &
}
