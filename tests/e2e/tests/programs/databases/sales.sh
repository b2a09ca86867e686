# Expects `ip`.
queries="SET @id = FLOOR(1 + RAND() * 200000); UPDATE stock SET sold = sold + 1 WHERE id = @id; INSERT INTO log (text) VALUES ('sold')"
n=0
while [ ! -e /tmp/stop ]; do
    mariadb-slap -h $ip -u root --create-schema=shop --no-drop --delimiter=';' \
        --concurrency=8 --number-of-queries=2400 --query="$queries" >/tmp/out 2>&1 || { cat /tmp/out; exit 1; }
    n=$((n + 800))
done
echo $n
