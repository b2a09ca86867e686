# shellcheck shell=sh
# Writes, in the current directory, the archive `image.tar` of an image that declares a volume and a health check.
set -e

mkdir -p root/bin root/data root/tmp
cp /bin/busybox root/bin
for name in sh sleep cat test; do ln -s busybox "root/bin/$name"; done
tar -C root -cf layer.tar .

cat >config.json <<END
{"architecture": "amd64", "os": "linux",
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum layer.tar | cut -c -64)"]},
 "config": {"Cmd": ["/bin/sleep", "99999"], "Volumes": {"/data": {}},
            "Healthcheck": {"Test": ["CMD", "/bin/test", "-d", "/data"], "Interval": 2000000000}}}
END
echo '[{"Config": "config.json", "RepoTags": ["declared:1"], "Layers": ["layer.tar"]}]' >manifest.json
tar -cf image.tar manifest.json config.json layer.tar
