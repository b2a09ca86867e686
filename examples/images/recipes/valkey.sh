# shellcheck shell=bash
# Valkey, from conda-forge.

packages_valkey=(libc6)

image_valkey() {
    install_conda "$1" valkey-server=9
    finish_conda_image "$1" "$2" valkey:9
}
