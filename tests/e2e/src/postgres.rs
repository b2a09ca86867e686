//! Runs PostgreSQL under pgbench and verifies that every acknowledged transaction is stored exactly
//! once.
//!
//! pgbench keeps its connections open and never reconnects. Each transaction adds the same amount
//! to an account, a teller and a branch, and inserts a history row, so a SQL query can check
//! consistency.

use std::ops::Range;

use anyhow::{Context, Result, ensure};

use crate::app_fixture::AppFixture;
use crate::client::{ClientStats, SlowReply};

/// Number of connections that pgbench holds open.
pub const CONNECTIONS: u32 = 8;
/// Path prefix of pgbench's per-transaction logs, one file per thread.
const LOG: &str = "/tmp/transactions";
/// Transactions faster than this are not recorded individually.
const SLOW_TRANSACTION_US: u64 = 5_000;

/// The result of the SQL consistency check on pgbench's tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatabaseTotals {
    /// Whether the account, teller and branch balances each add up to the sum of the history.
    pub balances_match: bool,
    /// Number of rows in the history table.
    pub transactions: u64,
    /// Size of the database.
    pub bytes: u64,
    /// Number of pages that failed checksum verification.
    pub checksum_failures: u64,
}

const TOTALS_QUERY: &str = "SELECT (SELECT sum(abalance) FROM pgbench_accounts) = s AND (SELECT sum(tbalance) FROM pgbench_tellers) = s
    AND (SELECT sum(bbalance) FROM pgbench_branches) = s, n, pg_database_size('postgres'),
    (SELECT coalesce(sum(checksum_failures), 0) FROM pg_stat_database)
    FROM (SELECT coalesce(sum(delta), 0) AS s, count(*) AS n FROM pgbench_history) AS history";

/// A container with PostgreSQL's client tools.
pub trait PostgresClient {
    /// The server's name or address.
    fn host(&self) -> Result<String>;
    /// Runs a shell script in the container, and returns its output.
    fn shell(&self, script: &str) -> Result<String>;
}

impl PostgresClient for AppFixture<'_> {
    fn host(&self) -> Result<String> {
        Ok(self.ip()?.to_string())
    }

    fn shell(&self, script: &str) -> Result<String> {
        self.run(script)
    }
}

/// Returns the connection flags for PostgreSQL's client tools.
fn connection_flags(stage: &impl PostgresClient) -> Result<String> {
    Ok(format!("-h {} -U postgres", stage.host()?))
}

/// Waits up to a minute for PostgreSQL, then creates pgbench's tables. Each unit of `scale` adds
/// 100,000 accounts (15 MB).
pub fn init_pgbench(stage: &AppFixture<'_>, scale: u32) -> Result<()> {
    let host = connection_flags(stage)?;
    stage.run_until_ok(&format!("psql {host} -c 'SELECT 1'"))?;
    stage
        .run(&format!("pgbench {host} -i -q -s {scale} >/dev/null 2>&1"))
        .context("pgbench -i failed")
        .map(drop)
}

/// Returns a script that runs pgbench until `/tmp/stop` exists, and then prints pgbench's summary.
pub fn pgbench_script(stage: &impl PostgresClient, flags: &str) -> Result<String> {
    let host = connection_flags(stage)?;
    // pgbench treats SIGALRM as the end of its run time, so each connection finishes its
    // transaction.
    Ok(format!(
        "log={LOG} flags='{host} -c {CONNECTIONS} {flags}'\n{}",
        include_str!("postgres/pgbench.sh")
    ))
}

/// Builds client statistics from pgbench's summary and transaction log. `last` is the number of
/// transactions that the server holds.
pub fn pgbench_stats(
    stage: &impl PostgresClient,
    summary: &str,
    totals: DatabaseTotals,
) -> Result<ClientStats> {
    let slow = stage.shell(&format!(
        "cat {LOG}.* | awk '$3 >= {SLOW_TRANSACTION_US} {{ print $3, $5, $6 }}'"
    ))?;
    let stalls = slow.lines().map(|line| {
        parse_slow_transaction(line)
            .with_context(|| format!("invalid line in pgbench's log: {line:?}"))
    });

    Ok(ClientStats {
        requests: processed_count(summary)
            .with_context(|| format!("no transaction count in pgbench's output: {summary}"))?,
        last: totals.transactions,
        errors: error_lines(summary),
        stalls: stalls.collect::<Result<_>>()?,
    })
}

/// Returns the duration of the longest transaction in pgbench's log, in microseconds.
pub fn longest_transaction_us(stage: &impl PostgresClient) -> Result<u64> {
    // With `--rate`, the logged latency includes the schedule lag in the seventh column, which
    // grows without limit on a machine that can't reach the rate.
    let longest =
        format!("cat {LOG}.* | awk '$3 - $7 > max {{ max = $3 - $7 }} END {{ print max }}'");
    Ok(stage.shell(&longest)?.trim().parse()?)
}

/// Counts the transactions in pgbench's log that ended within a span of Unix time.
pub fn transactions_during(stage: &impl PostgresClient, span_us: Range<u64>) -> Result<u32> {
    let Range { start, end } = span_us;
    let count =
        format!("cat {LOG}.* | awk '{{ at = $5 * 1e6 + $6 }} {start} <= at && at < {end}' | wc -l");
    Ok(stage.shell(&count)?.trim().parse()?)
}

/// Parses the number of acknowledged transactions from pgbench's summary.
fn processed_count(printed: &str) -> Option<u64> {
    after(printed, "number of transactions actually processed: ")?.parse().ok()
}

/// Returns the lines of pgbench's output that report errors, including a nonzero count of failed
/// transactions.
fn error_lines(printed: &str) -> Vec<String> {
    let bad = |line: &&str| {
        let line = line.to_ascii_lowercase();
        ["error", "abort", "fatal", "warning"].iter().any(|word| line.contains(word))
            || line
                .strip_prefix("number of failed transactions: ")
                .is_some_and(|rest| !rest.starts_with("0 "))
    };
    printed.lines().filter(bad).map(str::to_owned).collect()
}

/// Returns the rest of the first line that begins with `start`.
fn after<'t>(text: &'t str, start: &str) -> Option<&'t str> {
    text.lines().find_map(|line| line.strip_prefix(start))
}

/// Parses `TOOK_US SECONDS MICROSECONDS`: a transaction's latency and its completion time.
fn parse_slow_transaction(line: &str) -> Option<SlowReply> {
    let mut numbers = line.split(' ').map(|word| word.parse::<u64>().ok());
    let mut next = || numbers.next().flatten();
    let took_us = next()?;
    let seconds = next()?;
    let micros = next()?;
    Some(SlowReply { at_us: (seconds * 1_000_000 + micros).checked_sub(took_us)?, took_us })
}

/// Runs the SQL consistency check.
pub fn query_totals(stage: &impl PostgresClient) -> Result<DatabaseTotals> {
    let answer =
        stage.shell(&format!("psql {} -A -t -c \"{TOTALS_QUERY}\"", connection_flags(stage)?))?;
    parse_totals(answer.trim()).with_context(|| format!("unexpected psql output: {answer}"))
}

/// Parses a psql row such as `t|4711|80000000|0`.
fn parse_totals(line: &str) -> Option<DatabaseTotals> {
    let [balance, transactions, bytes, checksum_failures] = line.split('|').collect::<Vec<_>>()[..]
    else {
        return None;
    };

    Some(DatabaseTotals {
        balances_match: balance == "t",
        transactions: transactions.parse().ok()?,
        bytes: bytes.parse().ok()?,
        checksum_failures: checksum_failures.parse().ok()?,
    })
}

/// Runs `pg_amcheck` to verify the structure of every table and index, and that every row is
/// indexed.
pub fn check_files(stage: &impl PostgresClient) -> Result<()> {
    let check = format!(
        "pg_amcheck {} --install-missing --heapallindexed postgres",
        connection_flags(stage)?
    );
    stage.shell(&check).context("pg_amcheck failed").map(drop)
}

/// Checks that pgbench saw no errors, and that no transaction was lost, duplicated or corrupted.
pub fn verify_consistency(tally: &ClientStats, totals: DatabaseTotals) -> Result<()> {
    ensure!(tally.errors.is_empty(), "pgbench saw errors: {}", tally.errors.join("; "));
    ensure!(
        tally.last == tally.requests,
        "history has {} rows, but {} transactions were acknowledged",
        tally.last,
        tally.requests
    );

    ensure!(
        totals.balances_match && totals.checksum_failures == 0,
        "database is inconsistent: {totals:?}"
    );

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PGBENCH_OUTPUT: &str = "pgbench (15.14 (Debian 15.14-0+deb12u1))
transaction type: <builtin: TPC-B (sort of)>
maximum number of tries: 1
number of transactions actually processed: 4711
number of failed transactions: 0 (0.000%)
latency average = 7.120 ms";

    #[test]
    fn parses_pgbench_count_and_errors() {
        assert_eq!(
            (processed_count(PGBENCH_OUTPUT), error_lines(PGBENCH_OUTPUT)),
            (Some(4711), vec![])
        );

        for complaint in [
            "number of failed transactions: 2 (0.100%)",
            "pgbench: error: client 3 aborted in command 4 (SQL) of script 0; perhaps the backend \
             died",
            "Run was aborted; the above results are incomplete.",
        ] {
            assert_eq!(error_lines(&format!("{PGBENCH_OUTPUT}\n{complaint}")), [complaint]);
        }

        assert_eq!(processed_count("pgbench: error: connection refused"), None);
    }

    #[test]
    fn parses_transaction_log_line() {
        for (line, read) in [
            (
                "61000 1700000000 61007",
                Some(SlowReply { at_us: 1_700_000_000_000_007, took_us: 61_000 }),
            ),
            ("61000 1700000000", None),
            ("x 1 2", None),
        ] {
            assert_eq!(parse_slow_transaction(line), read, "{line}");
        }
    }

    #[test]
    fn parses_psql_totals() {
        let totals = DatabaseTotals {
            balances_match: true,
            transactions: 4711,
            bytes: 80_000_000,
            checksum_failures: 0,
        };

        for (line, read) in [
            ("t|4711|80000000|0", Some(totals)),
            ("f|4711|80000000|0", Some(DatabaseTotals { balances_match: false, ..totals })),
            ("|4711|80000000|0", Some(DatabaseTotals { balances_match: false, ..totals })),
            ("t|4711|80000000", None),
        ] {
            assert_eq!(parse_totals(line), read, "{line}");
        }
    }
}
