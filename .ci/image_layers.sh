# Sourced by .ci/run. Keeps the layers of the container images, so that a later run builds only those that have changed.

# shellcheck shell=bash
IMAGE_LAYERS=$HOME/.cache/bitfleet-images
LAYERS_DAYS=7 # then they are built again, with Debian's updates
LAYERS_MB=10000

are_layers_usable() {
    [ -n "$(find "$IMAGE_LAYERS" -maxdepth 1 -name begun -mtime "-$LAYERS_DAYS")" ] &&
        (($(du --summarize --one-file-system --block-size=1M "$IMAGE_LAYERS" | cut -f1) <= LAYERS_MB))
}

# A second run on the same machine at the same time builds its images in a temporary folder.
keep_image_layers() {
    mkdir -p "$IMAGE_LAYERS"
    exec 9>"$IMAGE_LAYERS.lock"
    flock --nonblock 9 || return 0
    if ! are_layers_usable; then
        rm -rf --one-file-system "$IMAGE_LAYERS" || return 0
        mkdir "$IMAGE_LAYERS"
        touch "$IMAGE_LAYERS/begun"
    fi
    export BITFLEET_IMAGE_CACHE=$IMAGE_LAYERS
}
