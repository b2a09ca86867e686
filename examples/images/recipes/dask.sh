# shellcheck shell=bash
# Dask's distributed scheduler and workers, from conda-forge.

packages_dask=(libc6)

image_dask() {
    install_conda "$1" distributed
    finish_conda_image "$1" "$2" dask:stable
}
