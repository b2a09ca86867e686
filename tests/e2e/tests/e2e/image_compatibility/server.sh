set -e
mv /opt/old /new
dd if=/dev/urandom of=/dev/shm/file bs=1M count=1
su app -c 'for dir in /home/app /run/app /run/app/data/cache; do echo mine >$dir/file; done'
pwd >index.html
exec httpd -f -u 1000680000:1000680000 7</.dray-generation
