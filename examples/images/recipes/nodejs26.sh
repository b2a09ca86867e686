# shellcheck shell=bash
# Node.js 26, from conda-forge.

packages_nodejs26=(libc6)

image_nodejs26() {
    install_conda "$1" nodejs=26
    finish_conda_image "$1" "$2" nodejs:26
}
