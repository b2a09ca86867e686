# shellcheck shell=bash
# MongoDB, and Python with its driver, from conda-forge.

packages_mongodb=(libc6)

image_mongodb() {
    install_conda "$1" mongodb=8 pymongo
    finish_conda_image "$1" "$2" mongodb:8
}
