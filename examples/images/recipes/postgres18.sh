# shellcheck shell=bash
# PostgreSQL 18 with its clients, from conda-forge.

packages_postgres18=(libc6)

image_postgres18() {
    install_conda "$1" postgresql=18
    finish_conda_image "$1" "$2" postgres:18 postgres
}
