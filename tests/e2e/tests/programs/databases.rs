//! Redis, Valkey, PostgreSQL, MariaDB, MongoDB and SQLite lose no acknowledged write during
//! migrations.

use anyhow::{Result, ensure};
use dray_e2e::app_fixture::{AppFixture, AppSpec, DEFAULT_APP, with_app};
use dray_e2e::postgres;

use crate::python;

const REDIS: AppSpec<'_> = AppSpec {
    name: "redis",
    image: "redis",
    command: &[],
    args: &[
        "/etc/redis/redis.conf",
        "--appendonly",
        "yes",
        "--appendfsync",
        "everysec",
        "--enable-debug-command",
        "yes",
    ],
    memory: "512Mi",
    client: "redis",
    ..DEFAULT_APP
};

/// Returns a script that increments a counter with redis-benchmark until `/tmp/stop` exists, then
/// prints the number of acknowledged increments.
fn increment_script(ip: impl std::fmt::Display, connections: u32, each: u32) -> String {
    format!(
        "ip={ip} connections={connections} each={each}\n{}",
        include_str!("databases/increments.sh")
    )
}

/// Checks that the counter equals the acknowledged increments, and that the append-only file
/// matches the data in memory.
fn check_redis_data(stage: &AppFixture<'_>, acknowledged: &str) -> Result<()> {
    let cli = format!("redis-cli -h {}", stage.ip()?);
    let counted = stage.run(&format!("{cli} GET load"))?;
    ensure!(
        counted.trim() == acknowledged.trim(),
        "{counted} counted, {acknowledged} acknowledged"
    );

    let digest = stage.run(&format!("{cli} DEBUG DIGEST"))?;
    let loaded = stage.run(&format!("{cli} DEBUG LOADAOF && {cli} DEBUG DIGEST"))?;
    ensure!(loaded.trim() == format!("OK\n{}", digest.trim()), "memory {digest}, file {loaded}");

    Ok(())
}

#[test]
fn redis_with_append_only_file() -> Result<()> {
    with_app(REDIS, |stage| {
        let ip = stage.ip()?;
        stage.run_until_ok(&format!("redis-cli -h {ip} PING"))?;
        stage
            .run(&format!("redis-benchmark -h {ip} -q -t set -n 60000 -r 1000000 -d 1000 -P 16"))?;
        let acknowledged = stage.migrate_under_load(&increment_script(ip, 50, 50_000))?;
        check_redis_data(stage, &acknowledged)
    })
}

#[test]
fn redis_with_1000_connections() -> Result<()> {
    with_app(AppSpec { name: "connections", ..REDIS }, |stage| {
        let ip = stage.ip()?;
        stage.run_until_ok(&format!("redis-cli -h {ip} PING"))?;
        let acknowledged = stage.migrate_under_load(&increment_script(ip, 1000, 200_000))?;
        check_redis_data(stage, &acknowledged)
    })
}

/// Each save starts when the last one ends, so migrations carry the child that is writing it.
#[test]
fn redis_with_continuous_bgsave() -> Result<()> {
    migrate_during_saves(AppSpec { name: "bgsave", ..REDIS }, "0.05")
}

/// The copies of Redis and its child would exceed the limit, so migrations wait for a pause.
#[test]
fn redis_with_bgsave_near_its_limit() -> Result<()> {
    migrate_during_saves(AppSpec { name: "tight", memory: "100Mi", ..REDIS }, "3")
}

fn migrate_during_saves(redis: AppSpec<'_>, pause_seconds: &str) -> Result<()> {
    let args =
        &["/etc/redis/redis.conf", "--enable-debug-command", "yes", "--rdb-key-save-delay", "2000"];
    with_app(AppSpec { args, ..redis }, |stage| {
        let ip = stage.ip()?;
        let cli = format!("redis-cli -h {ip}");
        let fill = "for n = 1000, 1599 do redis.call('SET', n, string.rep(n, 24000)) end";
        stage.run_until_ok(&format!("{cli} EVAL \"{fill}\" 0"))?;
        let digest = stage.run(&format!("{cli} DEBUG DIGEST"))?;

        let saves = format!(
            "ip={ip} pause_seconds={pause_seconds}\n{}",
            include_str!("databases/saves.sh")
        );
        let increments = increment_script(ip, 10, 20_000);
        let acknowledged = stage.migrate_under_load(&format!("({saves}) & {increments}wait"))?;

        let counted = stage.run(&format!("{cli} GETDEL load"))?;
        ensure!(
            counted.trim() == acknowledged.trim(),
            "{counted} counted, {acknowledged} acknowledged"
        );
        ensure!(
            stage.run(&format!("{cli} DEBUG DIGEST"))? == digest,
            "the keys in memory have changed"
        );

        let saved = stage.run(&format!(
            "{cli} DEBUG RELOAD NOSAVE; {cli} DEL load >/dev/null; {cli} DEBUG DIGEST"
        ))?;
        ensure!(saved == format!("OK\n{digest}"), "memory {digest}, file {saved}");
        Ok(())
    })
}

#[test]
fn valkey_with_io_threads() -> Result<()> {
    let command = "valkey-server --protected-mode no --io-threads 4 --appendonly yes \
                   --enable-debug-command yes";
    let command = &command.split(' ').collect::<Vec<_>>();
    let valkey = AppSpec {
        name: "valkey",
        image: "valkey",
        command,
        client: "redis",
        volume: "/data",
        ..DEFAULT_APP
    };

    with_app(valkey, |stage| {
        let ip = stage.ip()?;
        stage.run_until_ok(&format!("redis-cli -h {ip} PING"))?;
        stage
            .run(&format!("redis-benchmark -h {ip} -q -t set -n 60000 -r 1000000 -d 1000 -P 16"))?;
        let acknowledged = stage.migrate_under_load(&increment_script(ip, 50, 50_000))?;
        check_redis_data(stage, &acknowledged)
    })
}

#[test]
fn mongodb_with_journaled_writes() -> Result<()> {
    let command = &[
        "mongod",
        "--dbpath",
        "/data",
        "--bind_ip_all",
        "--quiet",
        "--wiredTigerCacheSizeGB",
        "0.25",
    ];

    let mongodb = AppSpec {
        name: "mongodb",
        image: "mongodb",
        command,
        args: &[],
        client: "mongodb",
        ..POSTGRES
    };

    with_app(mongodb, |stage| {
        let ip = stage.ip()?;
        stage.run_until_ok(&format!("nc {ip} 27017 </dev/null"))?;
        let report = stage.migrate_under_load(&python(include_str!("served/documents.py"), ip))?;
        println!("{report}");
        Ok(())
    })
}

const POSTGRES: AppSpec<'_> = AppSpec {
    name: "postgres",
    image: "postgres",
    command: &[],
    args: &["-c", "shared_buffers=128MB", "-c", "max_wal_size=256MB"],
    memory: "1Gi",
    client: "postgres",
    budget: "",
    volume: "/data",
    ..DEFAULT_APP
};

#[test]
fn postgresql_with_500_mb() -> Result<()> {
    with_app(POSTGRES, |stage| {
        postgres::init_pgbench(stage, 34)?;
        let printed = stage.migrate_under_load(&postgres::pgbench_script(stage, "")?)?;
        let books = postgres::query_totals(stage)?;
        let tally = postgres::pgbench_stats(stage, &printed, books)?;

        println!(
            "{} transactions, the longest took {} ms",
            tally.requests,
            tally.max_latency_us(0, u64::MAX) / 1000
        );

        postgres::verify_consistency(&tally, books)?;
        ensure!(books.bytes > 500 << 20, "{books:?}");
        postgres::check_files(stage)
    })
}

/// The replica runs in the client's container. It must follow over one connection, and end up with
/// the same data.
#[test]
fn postgresql_18_with_streaming_replica() -> Result<()> {
    let start = "initdb --auth=trust --locale=C -D db && echo 'host all,replication all all trust' >>db/pg_hba.conf &&
        exec postgres -D db -c listen_addresses=* -c max_wal_size=256MB -c wal_keep_size=128MB";
    let command = &["/bin/sh", "-c", start];
    let primary = AppSpec {
        name: "postgres18",
        image: "postgres18",
        command,
        args: &[],
        client: "postgres18",
        ..POSTGRES
    };

    with_app(primary, |stage| {
        postgres::init_pgbench(stage, 10)?;
        let ip = stage.ip()?.to_string();
        stage.run(&format!(
            "pg_basebackup -h {ip} -c fast -R -D copy && pg_ctl -D copy -l log start </dev/null"
        ))?;

        let ask = |stage: &AppFixture<'_>, host: &str, query: &str| {
            stage.run(&format!("psql -h {host} -Atc \"{query}\""))
        };
        let sender = "SELECT pid, client_port FROM pg_stat_replication";
        let before = stage.run_until_ok(&format!("psql -h {ip} -Atc '{sender}' | grep ."))?;
        let printed = stage.migrate_under_load(&postgres::pgbench_script(stage, "")?)?;
        let totals = postgres::query_totals(stage)?;
        postgres::verify_consistency(&postgres::pgbench_stats(stage, &printed, totals)?, totals)?;
        ensure!(ask(stage, &ip, sender)? == before, "the replica had to reconnect");

        let digest =
            "SELECT md5(string_agg(abalance::text, ',' ORDER BY aid)) FROM pgbench_accounts";
        let expected = ask(stage, &ip, digest)?;
        stage
            .run_until_ok(&format!(
                "psql -h localhost -Atc \"{digest}\" | grep {}",
                expected.trim()
            ))
            .map(drop)
    })
}

const MARIADB: AppSpec<'_> = AppSpec {
    name: "mariadb",
    image: "mariadb",
    args: &["--innodb-buffer-pool-size=128M"],
    client: "mariadb",
    budget: "",
    volume: "/data",
    ..DEFAULT_APP
};

/// In a table of 1,000-byte rows, each client repeatedly updates one row, and inserts a row into a
/// log table.
#[test]
fn mariadb_with_eight_clients() -> Result<()> {
    with_app(MARIADB, |stage| {
        let sql = format!("mariadb -h {} -u root -N", stage.ip()?);
        stage.run_until_ok(&format!("{sql} -e 'SELECT 1'"))?;
        stage.run(&format!(
            "{sql} -e \"CREATE DATABASE shop; USE shop; CREATE TABLE log (id INT AUTO_INCREMENT PRIMARY KEY, text TEXT);
            CREATE TABLE stock (id INT PRIMARY KEY, sold INT, text TEXT);
            INSERT INTO stock SELECT seq, 0, REPEAT('x', 1000) FROM seq_1_to_200000\""
        ))?;

        let sales = format!("ip={}\n{}", stage.ip()?, include_str!("databases/sales.sh"));
        let acknowledged = stage.migrate_under_load(&sales)?;

        let rows = stage.run(&format!("{sql} -e 'SELECT COUNT(*) FROM shop.log'"))?;
        ensure!(rows.trim() == acknowledged.trim(), "{rows} rows, {acknowledged} acknowledged");
        let checked =
            stage.run(&format!("mariadb-check -h {} -u root --extended shop", stage.ip()?))?;
        ensure!(
            checked.lines().count() == 2 && checked.lines().all(|line| line.ends_with("OK")),
            "{checked}"
        );

        Ok(())
    })
}

/// In WAL mode SQLite locks a file that it also maps. If a migration lost that lock, two writers
/// could write concurrently.
#[test]
fn sqlite_with_four_writers_in_wal_mode() -> Result<()> {
    sqlite("wal")
}

/// In its default journal mode SQLite checks the database file's inode number, and stops writing if
/// the number changes.
#[test]
fn sqlite_with_four_writers_in_default_mode() -> Result<()> {
    sqlite("delete")
}

fn sqlite(mode: &str) -> Result<()> {
    let program = AppSpec {
        name: "sqlite",
        identifies_files: true,
        image: "python",
        command: &["/usr/bin/python3", "-c", include_str!("served/rows.py"), mode],
        client: "busybox",
        budget: "",
        volume: "/data",
        ..DEFAULT_APP
    };

    with_app(program, |stage| {
        stage.migrate_under_load("while [ ! -e /tmp/stop ]; do sleep 0.2; done")?;
        let verdict = stage.run(&format!("nc {} 8080 </dev/null", stage.ip()?))?;
        println!("{verdict}");
        ensure!(verdict.trim().ends_with("wrong 0 failed 0 integrity ok"), "{verdict}");
        Ok(())
    })
}
