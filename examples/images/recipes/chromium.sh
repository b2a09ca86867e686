# shellcheck shell=bash
# Headless Chromium, and Python with a WebSocket client for the DevTools protocol.

packages_chromium=(chromium fonts-dejavu-core python3.11 python3-websocket)

image_chromium() {
    local layer=$1 own_libraries
    own_libraries=$(cd "$packages" && echo usr/lib/*/pulseaudio)
    install_programs "$layer" usr/bin/python3.11 $(cd "$packages" && echo usr/lib/*/lib{softokn3,freeblpriv3,nssckbi}.so)
    install_trees "$layer" usr/lib/chromium usr/lib/python3.11 usr/lib/python3/dist-packages/websocket usr/share/fonts
    install -D "$packages/etc/fonts/fonts.conf" "$layer/etc/fonts/fonts.conf"
    ln -s python3.11 "$layer/usr/bin/python3"
    add_user "$layer" chromium /data
    compression=1 add_layer "$layer" data
    finish_image chromium:stable "{\"User\":\"999:999\",\"Env\":[\"PATH=/usr/lib/chromium:/usr/bin:/bin\",\"HOME=/data\",\"LD_LIBRARY_PATH=/$own_libraries\"],\"WorkingDir\":\"/data\"}" "$2"
}
