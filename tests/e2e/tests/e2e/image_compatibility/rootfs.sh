mkdir -p bin etc run var suid caps home/app opt/old/inner
for dir in bin suid caps; do cp /bin/busybox $dir; done
for name in $(bin/busybox --list | grep -vx busybox); do ln -s busybox bin/$name; done
chmod 4755 suid/busybox
printf 'root:x:0:0::/:/bin/sh\napp:x:1000680000:1000680000::/home/app:/bin/sh\n' >etc/passwd
echo kept >opt/old/inner/file
mkdir -p seed/below && echo sown >seed/below/file && ln -s /nowhere seed/link && chown -R 70000 seed && chmod 750 seed
chown 1000680000:197121 home/app && chmod 700 home/app
ln -s ../run var/run && ln -s ../run/resolve/stub.conf etc/resolv.conf
