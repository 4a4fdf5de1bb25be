# Builds the root file system in memory, as root in its own mount namespace, so nothing is left behind on exit.
#
# Everything is unpacked by this machine's dpkg; only the packages' own scripts run on an emulated processor. The
# configured system is cached in $BASE.
#
#   $ARCHIVES   folder of Debian's packages; files $ESSENTIAL and $PACKAGES name those to unpack first, and all
#   $BASE       the configured Debian system; created if missing
#   $AGENT      the agent's package
#   $PYTHON     folder with Debian's Python for this machine
#   $HERE       folder of this file
#   $OUT        gets card.img, with the root file system from byte $START on, and boot/, for the partition before it
#   $UUID       of the root file system
#   $SOURCE_DATE_EPOCH   the latest file time
set -eu

root=$(mktemp -d)
mount -t tmpfs -o mode=755 bitfleet "$root"
trap 'cd /; umount -l "$root"; rmdir "$root"' EXIT

# A Cortex-A72 is five times as fast to emulate as the newest processor.
inside() {
    env -i QEMU_CPU=cortex-a72 SOURCE_DATE_EPOCH="$SOURCE_DATE_EPOCH" LC_ALL=C.UTF-8 DEBIAN_FRONTEND=noninteractive \
        BITFLEET_IN_IMAGE=yes PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin chroot "$root" "$@"
}

# Runs the host's dpkg, which is built for another processor and treats "all" packages as its own architecture.
unpack() {
    dpkg --root="$root" --force-architecture --force-depends --force-unsafe-io \
        --path-exclude='/usr/share/man/*' --path-exclude='/usr/share/locale/*' --path-exclude='/usr/share/doc/*' \
        --path-include='/usr/share/doc/*/copyright' --unpack "$@"
}

configure() {
    inside dpkg --force-unsafe-io --configure -a
}

# While packages are set up: no service starts, and what is slow to emulate is done afterwards, once, by this machine.
LATER="update-initramfs depmod update-ca-certificates py3compile"
open() {
    mount --rbind /dev "$root/dev"
    mount -t proc proc "$root/proc"
    printf '#!/bin/sh\nexit 101\n' >"$root/usr/sbin/policy-rc.d"
    chmod 755 "$root/usr/sbin/policy-rc.d"
    for program in $LATER; do
        ln -s /bin/true "$root/usr/local/sbin/$program"
    done
}

close() {
    # shellcheck disable=SC2086 # a list of names
    (cd "$root/usr/local/sbin" && rm $LATER ../../sbin/policy-rc.d)
    umount -l "$root/dev" "$root/proc"
    find "$root/tmp" "$root/run" -mindepth 1 -delete
    find "$root/var/log" "$root/var/cache/apt" "$root/var/cache/ldconfig" -type f -delete
    rm -f "$root"/etc/*- "$root"/var/lib/dpkg/*-old "$root"/var/cache/debconf/*-old "$root/var/lib/dbus/machine-id"
    : >"$root/etc/machine-id" # each card makes its own
}

# Clamp file times to $SOURCE_DATE_EPOCH.
young() {
    find "$1" -xdev -newermt "@$SOURCE_DATE_EPOCH" -exec touch --no-dereference --date="@$SOURCE_DATE_EPOCH" {} +
}

agent() {
    open
    unpack "$AGENT"
    configure
    close
    cp -r "$HERE/files/." "$root"
    systemctl --quiet --root="$root" enable systemd-networkd systemd-resolved systemd-timesyncd \
        bitfleet-card bitfleet-wifi
    radio="$root/etc/systemd/system/sys-subsystem-net-devices-wlan0.device.wants"
    mkdir "$radio"
    ln -s /usr/lib/systemd/system/wpa_supplicant@.service "$radio/wpa_supplicant@wlan0.service"
    # shellcheck disable=SC2086 # a list of names
    systemctl --quiet --root="$root" mask $NEVER
    young "$root"
    echo "Compiling Python"
    compile
    young "$root"
    for folder in etc var; do # otherwise the first boot repeats much of the above
        touch --reference="$root/usr" "$root/$folder/.updated"
    done
}

# Bytecode is the same on any processor. Some files are deliberately invalid Python.
compile() {
    mkdir -p "$PYTHON/device"
    mount --bind "$root" "$PYTHON/device"
    PYTHONHASHSEED=0 chroot "$PYTHON" /usr/bin/python3.13 -m compileall -q --invalidation-mode timestamp -s /device -p / \
        /device/usr/lib/python3 /device/usr/lib/python3.13 /device/usr/lib/bitfleet-edge >/dev/null 2>&1 || true
    umount "$PYTHON/device"
}

# Disable what fleet devices do not need and what adds seconds to a small board's boot: file systems and modules for
# debugging, graphics and foreign binaries, network setup from the kernel command line, and LVM snapshots.
NEVER="apt-daily.timer apt-daily-upgrade.timer systemd-networkd-wait-online.service systemd-network-generator.service
    sys-kernel-config.mount sys-kernel-debug.mount sys-kernel-tracing.mount sys-fs-fuse-connections.mount
    dev-hugepages.mount dev-mqueue.mount proc-sys-fs-binfmt_misc.automount systemd-binfmt.service
    modprobe@configfs.service modprobe@drm.service modprobe@efi_pstore.service modprobe@fuse.service
    systemd-pstore.service e2scrub_reap.service e2scrub_all.timer"

# Write it after the space for the boot partition. mke2fs before 1.47.1 keeps the host's file creation times.
ext4() {
    echo "Making the root file system"
    megabytes=$(($(du -sm "$root" | cut -f1) * 115 / 100 + 128))
    rm -f "$OUT/card.img"
    truncate --size="$((START / 1048576 + megabytes))M" "$OUT/card.img"
    export E2FSPROGS_FAKE_TIME="$SOURCE_DATE_EPOCH"
    mke2fs -q -t ext4 -L bitfleet-root -U "$UUID" -d "$root" \
        -E "offset=$START,hash_seed=$UUID,lazy_itable_init=0,lazy_journal_init=0" "$OUT/card.img" "${megabytes}M"
    inodes=$(dumpe2fs -h "$OUT/card.img?offset=$START" 2>/dev/null |
        awk '/^Inode count/ {all = $3} /^Free inodes/ {print all - $3}')
    for inode in $(seq 11 "$inodes"); do
        for field in atime ctime crtime; do
            echo "set_inode_field <$inode> $field @$SOURCE_DATE_EPOCH"
        done
    done | debugfs -w -f - "$OUT/card.img?offset=$START" >/dev/null 2>&1
}

if [ -e "$BASE" ]; then
    echo "Unpacking Debian"
    tar --extract --directory="$root" --file="$BASE"
else
    . "$HERE/debian.sh"
fi
agent
rm -rf "${OUT:?}/boot"
mv "$root/boot/firmware" "$OUT/boot"
mkdir "$root/boot/firmware"
# On the board, kernel updates rewrite this file with the actual root device.
echo "console=tty0 console=ttyS1,115200 root=LABEL=bitfleet-root fsck.repair=yes net.ifnames=0 rootwait" \
    >"$OUT/boot/cmdline.txt"
ext4
