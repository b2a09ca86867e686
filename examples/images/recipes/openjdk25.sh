# shellcheck shell=bash
# OpenJDK 25, from conda-forge.

packages_openjdk25=(libc6)

image_openjdk25() {
    install_conda "$1" openjdk=25
    finish_conda_image "$1" "$2" openjdk:25
}
