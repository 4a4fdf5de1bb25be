#!/bin/sh
# Installs bitfleet's agent from the boot partition, and keeps a spare Wi-Fi profile. Leave this file on the card.
#
# cloud-init runs it early in every boot. The installation follows as a service, until it has succeeded once for the
# packages in bitfleet.sha256. The power may be cut at any line. The second argument is another root folder, for tests.
set -u
ROOT=${2:-}
BOOT=$ROOT/boot/firmware
STATE=$ROOT/var/lib/bitfleet-edge
INSTALLED=$ROOT/var/lib/bitfleet-installed.sha256
CHECKSUMS=bitfleet.sha256
ERROR_FILE=bitfleet-error.txt
FAILED="the installation failed"
COPY_AGAIN="put bitfleet's files on the boot partition again, and check that it is not full"
MEMORY_LIMITS=cgroup_enable=memory
BOOT_MOUNT='^[^#]\S*\s+/boot/firmware\s+\S+\s+\S+' # its line in fstab, up to the end of the options
CLOSED=fmask=0027,dmask=0027
NEEDS_PERSON=78

main() {
    cd "$BOOT" || exit 1
    "on_$1"
}

on_boot() {
    add_spare_wifi
    [ ! -s release.pub ] || install -D -m 644 release.pub "$ROOT/etc/bitfleet/release.pub"
    if is_installed; then
        remove_release_key
        return
    fi
    systemctl mask --now userconfig.service # the setup wizard would wait at the console, and block cloud-final
    systemd-run --no-block --unit=bitfleet-install --property=After=cloud-final.service \
        --property=Restart=on-failure --property=RestartSec=2min --property=RestartPreventExitStatus=$NEEDS_PERSON \
        --property=StandardOutput=journal+console sh "$BOOT/bitfleet-install.sh" install
}

on_install() {
    rfkill unblock wifi # images come with the radio off, and netplan does not turn it on
    nmcli radio wifi on
    check_card
    configure_system
    check_names
    if grep -qs "^$FAILED" $ERROR_FILE; then rm $ERROR_FILE; fi
    has_identity || report "bitfleet.toml is missing or empty: $COPY_AGAIN"
    sync
    echo "bitfleet: installing the agent"
    said=$(install_packages 2>&1) || fail "$said" 1
    sync
    replace "$INSTALLED" <$CHECKSUMS
    remove_release_key
    echo "bitfleet: the agent is installed"
}

is_installed() {
    [ -s "$INSTALLED" ] && { [ ! -e $CHECKSUMS ] || cmp -s $CHECKSUMS "$INSTALLED"; }
}

has_identity() {
    [ -s bitfleet.toml ] || [ -e "$STATE/boot-file" ] || [ -e "$STATE/membership.json" ]
}

check_card() {
    sha256sum --check --status $CHECKSUMS || fail "the agent's package is missing or incomplete: $COPY_AGAIN"
    system=$(dpkg --print-architecture)
    [ "$system" = arm64 ] || fail "this system is for $system: write the card again with Raspberry Pi OS (64-bit)"
    if grep -q '^[^ ]* / overlay ' "$ROOT/proc/mounts"; then
        fail "this system forgets all changes: switch its overlay file system off in raspi-config"
    fi
}

# Raspberry Pi OS mounts FAT for ASCII, so other letters in class names read as "?". A remount cannot change that.
configure_system() {
    changed=
    edit cmdline.txt "1{/$MEMORY_LIMITS/!s/[[:space:]]*\$/ $MEMORY_LIMITS/}"
    edit "$ROOT/etc/fstab" "/,utf8[,[:space:]]/!s|$BOOT_MOUNT|&,utf8|"
    close_boot_partition
    [ -n "$changed" ] || return 0
    echo "bitfleet: restarting with the new system settings"
    systemctl reboot
    exit
}

# It has the Wi-Fi key and the pictures, and FAT has no owners. Only root and the agent's group may read it.
# The group is given by its number, since a name that is missing after a power cut would stop the boot.
close_boot_partition() {
    systemd-sysusers --root="$ROOT/" --inline 'g bitfleet -' && sync
    group=$(sed -n 's/^bitfleet:[^:]*:\([0-9]*\):.*/\1/p' "$ROOT/etc/group")
    [ -n "$group" ] || fail "the group bitfleet cannot be added: is the card full or worn out?"
    edit "$ROOT/etc/fstab" "\|$BOOT_MOUNT|s|,gid=[0-9]+,$CLOSED||; s|$BOOT_MOUNT|&,gid=$group,$CLOSED|"
}

# FAT forbids "?" in names, so it stands for a letter that was lost.
check_names() {
    if find pictures -name '*[?]*' 2>/dev/null | grep -q .; then
        fail "names in the folder pictures are unreadable: mount /boot/firmware with the option utf8"
    fi
}

# Only dpkg replaces a package that is half unpacked. Only apt fetches what is missing, and waits for the system's updates.
install_packages() {
    export DEBIAN_FRONTEND=noninteractive
    which_key=--force-confnew
    [ ! -s release.pub ] || which_key=--force-confold # the card's, not the package's
    while read -r _ name; do set -- "$@" "./$name"; done <$CHECKSUMS
    dpkg "$which_key" --install "$@" && return
    dpkg "$which_key" --configure --pending
    apt-get update -qq
    apt-get install --yes --reinstall --allow-downgrades --fix-broken --no-remove \
        -o DPkg::Lock::Timeout=600 -o DPkg::Options::="$which_key" "$@"
}

# Raspberry Pi's NetworkManager rewrites netplan's files at every start, and a power cut can leave them empty.
# These profiles are in memory, and NetworkManager tries them after all others.
add_spare_wifi() (
    grep -qs '^[^#]*wifis' network-config || exit 0
    umask 077
    profiles=run/NetworkManager/system-connections
    work=$ROOT/run/bitfleet-wifi
    mkdir -p "$work/etc/netplan"
    echo 'network: {version: 2, renderer: NetworkManager}' >"$work/etc/netplan/0.yaml"
    cat network-config >"$work/etc/netplan/1.yaml"
    /usr/libexec/netplan/generate --root-dir "$work"
    for file in "$work/$profiles"/*; do
        grep -qsx type=wifi "$file" || continue
        sed -i '/^uuid=/d; s/^id=.*/&-spare\nautoconnect-priority=-1/' "$file"
        install -D -m 600 "$file" "$ROOT/$profiles/bitfleet-${file##*/}"
    done
    rm -r "$work"
    if systemctl --quiet is-active NetworkManager; then nmcli connection reload; fi
)

# If it stayed on the card, it would undo every later change of the key.
remove_release_key() {
    if cmp -s release.pub "$ROOT/etc/bitfleet/release.pub"; then sync && rm release.pub; fi
}

# Applies the sed script $2 to the file $1.
edit() {
    text=$(sed -E "$2" "$1") || fail "$1 cannot be read: write the card again"
    [ "$text" != "$(cat "$1")" ] || return 0
    printf '%s\n' "$text" | replace "$1" || fail "$1 cannot be written: is the card full or worn out?"
    changed=yes
}

replace() {
    cat >"$1.new" && sync "$1.new" && mv "$1.new" "$1" && sync
}

report() {
    printf 'bitfleet: %s\n' "$1" >&2
    printf '%s\n' "$1" >$ERROR_FILE
    sync
}

fail() {
    report "$FAILED: $1"
    exit "${2:-$NEEDS_PERSON}"
}

main "$1"
