# shellcheck shell=bash
# Jupyter Server with IPython, and a WebSocket client, from conda-forge.

packages_jupyter=(libc6)

image_jupyter() {
    install_conda "$1" jupyter_server ipykernel websocket-client
    finish_conda_image "$1" "$2" jupyter:2
}
