//! Runs restic. Dropping any future or value of this module kills its process.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;

use dray_host::clock::unix_ms;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::environment::{self, Environment};
use crate::error::BackupError;
use crate::snapshots::{BackupGroup, ResticSnapshot, RetentionPolicy, Volumes};

/// The restic host name that distinguishes Dray's backups from others in the repository.
const HOST: &str = "dray";
/// The exit code of `setpriv` and `choom` if they can't find the program.
const NOT_FOUND: i32 = 127;
/// restic's exit code for a repository that doesn't exist, since version 0.17.
const NO_REPOSITORY: i32 = 10;
/// How each backend says that a repository's `config` or its bucket doesn't exist.
const MISSING: [&str; 7] = [
    // A directory.
    "no such file",
    // A REST server, and S3.
    "does not exist",
    // Azure, before and since restic 0.15.
    "StatusCode=404",
    "NotFound",
    // B2.
    "b2_download_file_by_name: 404",
    "bucket not found",
    // Swift.
    "Object Not Found",
];
/// How much of restic's output is read. Leaves 32 bytes for each of [`JSON_VALUES_MAX`] values.
const OUTPUT_BYTES_MAX: u64 = 64 << 20;
/// How much of restic's error output is read: far more than any message that a person would read.
const ERROR_BYTES_MAX: u64 = 1 << 20;
/// Bounds the memory that a parsed list of snapshots takes. Allows for tens of thousands of
/// snapshots.
const JSON_VALUES_MAX: usize = 2 << 20;
/// Limits restic's memory, which a repository's key file or index could otherwise
/// exhaust.
const MEMORY_LIMIT: &str = "--data=4294967296";
/// How long an interrupted restic has before it is killed. Generous for removing its lock from a
/// remote repository.
const INTERRUPT_TIMEOUT: Duration = Duration::from_secs(10);
/// The variables that restic inherits.
const INHERITED: [&str; 6] =
    ["PATH", "TMPDIR", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "SSL_CERT_FILE"];

type Result<T> = std::result::Result<T, BackupError>;

/// A restic repository. Not `Debug`, so that its credentials can't reach a log.
pub struct Repository {
    location: String,
    /// restic's environment.
    secret: Environment,
}

/// A running restic.
pub struct Restic {
    child: Child,
    errors: JoinHandle<String>,
    location: String,
}

/// A backup that is being written. Nothing is stored without [`Upload::commit`].
pub struct Upload<'a> {
    // Dropped before `input`: at the end of its input, restic would store the partial volume.
    restic: Restic,
    /// Takes the output of `volume export`.
    pub input: ChildStdin,
    group: &'a BackupGroup,
}

impl Repository {
    /// The repository of a valid backup schedule. restic gets the secret as its environment, has no
    /// cache, and is the first to lose when CPU or memory is short.
    ///
    /// # Errors
    /// Fails if the secret has the wrong keys, or if the repository is a directory outside `dirs`.
    pub fn confined(
        location: &str,
        secret_name: &str,
        secret: BTreeMap<String, Vec<u8>>,
        dirs: &[PathBuf],
    ) -> Result<Repository> {
        environment::check_directory(location, dirs)?;
        Ok(Repository {
            location: location.into(),
            secret: environment::from_secret(location, secret_name, secret)?,
        })
    }

    /// Removes stale locks, or creates the repository.
    ///
    /// # Errors
    /// A missing repository is an error without `may_create`: it may be on a disk that isn't
    /// mounted.
    pub async fn open(&self, may_create: bool) -> Result<()> {
        let error = match self.run(&["unlock"]).await {
            Ok(_) => return Ok(()),
            Err(BackupError::Failed(why)) => match missing_because(&why) {
                Some(cause) => no_repository(&self.location, cause),
                None => BackupError::Failed(why),
            },
            Err(error) => error,
        };

        match error {
            BackupError::NoRepository { .. } if may_create => self.run(&["init"]).await.map(drop),
            error => Err(error),
        }
    }

    /// Lists all of Dray's backups.
    ///
    /// # Errors
    /// Fails with restic's error output if it can't read the repository, or if the list is too
    /// large or malformed.
    pub async fn snapshots(&self) -> Result<Vec<ResticSnapshot>> {
        // Without a lock, a restore works also if the cluster died while it was deleting expired
        // backups.
        let listed = self.run(&["snapshots", "--no-lock", "--json", "--host", HOST]).await?;
        if listed.iter().filter(|byte| **byte == b',').count() > JSON_VALUES_MAX {
            return Err(failed(
                "list the backups",
                "the repository has too many snapshots or tags",
            ));
        }

        let snapshots: Option<Vec<ResticSnapshot>> = serde_json::from_slice(&listed)
            .map_err(|error| failed("parse the output of `restic snapshots`", error))?;
        Ok(snapshots.unwrap_or_default())
    }

    /// Starts a backup.
    ///
    /// # Errors
    /// Fails if `setpriv` can't be started. restic's own errors come from [`Upload::commit`] or
    /// [`Upload::abort`].
    pub fn upload<'a>(&self, group: &'a BackupGroup) -> Result<Upload<'a>> {
        let file = file_name(&group.task);
        let tags = group.tags().join(",");
        let arguments =
            ["backup", "--stdin", "--stdin-filename", &file, "--host", HOST, "--tag", &tags];
        let mut restic = self.start(&arguments, Stdio::piped(), Stdio::null())?;
        let input =
            restic.child.stdin.take().ok_or_else(|| failed("start restic", "it has no stdin"))?;
        Ok(Upload { restic, input, group })
    }

    /// Starts reading a backup, in the format of `volume export`.
    ///
    /// # Errors
    /// Fails if `setpriv` can't be started. restic's own errors come from [`Restic::stop`].
    pub fn download(&self, snapshot: &ResticSnapshot) -> Result<(Restic, ChildStdout)> {
        // Whoever can write to the repository chooses the task's name, which must not pass for an
        // option.
        let path = format!("/{}", file_name(snapshot.task()));
        self.read(&["dump", "--no-lock", "--", &snapshot.id, &path])
    }

    /// Deletes those backups of a group that `keep` doesn't retain.
    ///
    /// # Errors
    /// Fails if restic can't list, forget or prune the backups. Some may already be deleted.
    pub async fn forget_expired(&self, group: &BackupGroup, keep: RetentionPolicy) -> Result<()> {
        let snapshots = if keep.keeps_all() { Vec::new() } else { self.snapshots().await? };
        let expired = group.expired(&snapshots, keep, unix_ms());
        if !expired.is_empty() {
            let ids = expired.iter().map(|snapshot| snapshot.id.as_str());
            self.run(&["forget", "--prune"].into_iter().chain(ids).collect::<Vec<_>>()).await?;
        }
        Ok(())
    }

    async fn run(&self, arguments: &[&str]) -> Result<Vec<u8>> {
        let (restic, output) = self.read(arguments)?;
        let (sender, receiver) = oneshot::channel();
        tokio::spawn(restic.finish(output, sender));

        receiver.await.map_err(|error| failed("wait for restic", error))?
    }

    fn read(&self, arguments: &[&str]) -> Result<(Restic, ChildStdout)> {
        let mut restic = self.start(arguments, Stdio::null(), Stdio::piped())?;
        let output =
            restic.child.stdout.take().ok_or_else(|| failed("start restic", "it has no stdout"))?;
        Ok((restic, output))
    }

    /// Starts a restic that is killed when this process dies, so that it stores no partial volume.
    /// The kernel sends that signal when the calling *thread* ends, so this must not run on one of
    /// Tokio's blocking threads.
    fn start(&self, arguments: &[&str], stdin: Stdio, stdout: Stdio) -> Result<Restic> {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL"]);
        // Protect the scheduler from restic: limit its memory, lower its CPU priority, and make it
        // the OOM killer's first choice (1000 is the highest score).
        command.args(["prlimit", MEMORY_LIMIT, "nice", "-n", "10", "choom", "-n", "1000", "--"]);
        command.args(["restic", "--no-cache", "--quiet"]).args(arguments);

        let inherited = INHERITED.iter().filter_map(|key| Some((key, std::env::var_os(key)?)));
        command.env_clear().envs(inherited).envs(&self.secret);
        command.env("GOMAXPROCS", "2").env("RESTIC_REPOSITORY", &self.location);

        command.stdin(stdin).stdout(stdout).stderr(Stdio::piped()).kill_on_drop(true);
        let mut child =
            command.spawn().map_err(|error| failed("start setpriv, from util-linux", error))?;
        let stderr =
            child.stderr.take().ok_or_else(|| failed("start restic", "it has no stderr"))?;

        let secret = self.secret.clone();
        let errors = tokio::spawn(async move {
            let output = read_up_to(stderr, ERROR_BYTES_MAX).await;
            environment::redact(String::from_utf8_lossy(&output).trim(), &secret)
        });
        Ok(Restic { child, errors, location: self.location.clone() })
    }
}

impl Restic {
    /// Kills restic, and returns its error if it had already failed.
    pub async fn stop(mut self) -> Option<BackupError> {
        let _ = self.child.start_kill();
        let has_exited = self.child.wait().await.is_ok_and(|status| status.code().is_some());
        if has_exited { self.wait().await.err() } else { None }
    }

    /// Sends restic's output. If nobody waits for that anymore, interrupts restic, so that it
    /// removes its lock.
    async fn finish(mut self, output: ChildStdout, mut result: oneshot::Sender<Result<Vec<u8>>>) {
        let mut output = pin!(read_up_to(output, OUTPUT_BYTES_MAX));
        tokio::select! {
            bytes = &mut output => drop(result.send(self.wait().await.map(|()| bytes))),
            () = result.closed() => self.interrupt().await,
        }
    }

    async fn interrupt(&mut self) {
        let pid = self.child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        if pid.is_some_and(|pid| kill_process(pid, Signal::INT).is_ok()) {
            // Afterwards, it is killed.
            let _ = tokio::time::timeout(INTERRUPT_TIMEOUT, self.child.wait()).await;
        }
    }

    /// Waits for restic to exit, and returns its error output if it failed.
    async fn wait(mut self) -> Result<()> {
        let status = self.child.wait().await.map_err(|error| failed("wait for restic", error))?;
        match status.code() {
            Some(0) => Ok(()),
            Some(NOT_FOUND) => Err(BackupError::Usage(
                "restic not found; run `apt install restic` on the schedulers' machines".into(),
            )),
            Some(NO_REPOSITORY) => {
                let errors = self.errors.await.unwrap_or_default();
                Err(no_repository(&self.location, without_question(&errors)))
            }
            _ => {
                let errors = self.errors.await.ok().filter(|errors| !errors.is_empty());
                Err(BackupError::Failed(format!(
                    "restic: {}",
                    errors.unwrap_or_else(|| status.to_string())
                )))
            }
        }
    }
}

impl Upload<'_> {
    /// Stores the backup. Volumes are exported by name, so this checks that the name still means
    /// the same ones: `current` are the task's volumes now.
    ///
    /// # Errors
    /// Stores nothing if the volumes were replaced during the backup. Otherwise, fails with
    /// restic's error output.
    pub async fn commit(self, current: &Volumes) -> Result<()> {
        if self.group.volumes != *current {
            let message =
                format!("the volumes of {} were replaced during the backup", self.group.task);
            return Err(BackupError::Failed(message));
        }
        drop(self.input);
        self.restic.wait().await
    }

    /// Gives up after `error`, and returns the better explanation: restic's own, if it has stopped
    /// reading.
    pub async fn abort(self, error: String) -> BackupError {
        self.restic.stop().await.unwrap_or(BackupError::Failed(error))
    }
}

/// The name of the only file in a backup of `task`.
fn file_name(task: &str) -> String {
    format!("{task}.volumes")
}

/// Returns the cause in restic's error output, if it shows that the repository doesn't exist.
/// restic asks the same question about a server that is merely failing, and `init` would then
/// overwrite the repository's key.
///
/// Only the text can tell before version 0.17, which exits with 1 after any fatal error. Later
/// versions still do so if the bucket is missing. The tests run restic against a directory, a REST
/// server, S3 and Swift.
fn missing_because(errors: &str) -> Option<&str> {
    let cause = without_question(errors);
    let (_, reason) = cause.rsplit_once("unable to open ")?;
    // S3 uses the same words for an access key that it doesn't know.
    let is_certain =
        MISSING.iter().any(|text| reason.contains(text)) && !reason.contains("Access Key");
    is_certain.then_some(cause)
}

fn without_question(errors: &str) -> &str {
    errors.split("Is there a repository").next().unwrap_or_default().trim()
}

fn no_repository(location: &str, cause: &str) -> BackupError {
    BackupError::NoRepository { name: location.into(), cause: cause.into() }
}

/// Reads a pipe, and closes it. A restic that writes more gets `SIGPIPE`.
async fn read_up_to(pipe: impl AsyncRead + Unpin, limit: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    let _ = pipe.take(limit).read_to_end(&mut bytes).await;
    bytes
}

fn failed(action: &str, cause: impl std::fmt::Display) -> BackupError {
    BackupError::Failed(format!("failed to {action}: {cause}"))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn only_a_committed_upload_is_stored() {
        let dir = tempfile::tempdir().unwrap();
        let secret = [("RESTIC_PASSWORD".into(), b"hunter2".to_vec())].into();
        let location = format!("{}/repository", dir.path().display());
        let repository =
            Repository::confined(&location, "backup", secret, &[dir.path().into()]).unwrap();
        assert_matches!(repository.open(false).await, Err(BackupError::NoRepository { .. }));
        repository.open(true).await.unwrap();

        let group = BackupGroup {
            task: "db-0".into(),
            volumes: [("db-0/data".into(), 1)].into(),
            owner: "c1/hourly".into(),
            run_ms: Some(5),
        };

        let written = async || {
            let mut upload = repository.upload(&group).unwrap();
            // More than a pipe holds, so restic has started reading.
            upload.input.write_all(&vec![1; 1 << 20]).await.unwrap();
            upload
        };
        drop(written().await);
        assert_eq!(written().await.abort("cut".into()).await, BackupError::Failed("cut".into()));
        assert!(written().await.commit(&[("db-0/data".into(), 2)].into()).await.is_err());
        written().await.commit(&group.volumes).await.unwrap();

        let snapshots = repository.snapshots().await.unwrap();
        assert_eq!(snapshots.len(), 1);
        assert_eq!(
            group.sufficient_backup_ms(&snapshots, Duration::ZERO, 0),
            Some(snapshots[0].time_ms)
        );

        let (_restic, data) = repository.download(&snapshots[0]).unwrap();
        assert_eq!(read_up_to(data, u64::MAX).await, vec![1; 1 << 20]);
    }

    #[tokio::test]
    async fn only_not_found_from_a_server_is_a_missing_repository() {
        let keys = "RESTIC_PASSWORD AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY AWS_DEFAULT_REGION \
                    OS_USERNAME OS_PASSWORD";
        let mut secret: BTreeMap<String, Vec<u8>> =
            keys.split(' ').map(|key| (key.into(), "hunter2".into())).collect();

        for (status, is_missing) in [("404 Not Found", true), ("403 Forbidden", false)] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let server = tokio::spawn(answer_all(listener, status));

            secret.insert("OS_AUTH_URL".into(), format!("http://{address}/swift/v1.0").into());

            let url = format!("http://{address}/bucket");
            for location in [format!("rest:{url}"), format!("s3:{url}"), "swift:bucket:/a".into()] {
                let repository =
                    Repository::confined(&location, "backup", secret.clone(), &[]).unwrap();
                let error = repository.open(false).await.unwrap_err();
                let found_missing = matches!(error, BackupError::NoRepository { .. });
                assert_eq!(found_missing, is_missing, "{location}, {status}: {error}");
            }
            server.abort();
        }
    }

    /// Answers every HTTP request with `status`, except that Swift's login succeeds and its
    /// container exists. The requests must have no body.
    async fn answer_all(listener: TcpListener, status: &str) {
        let address = listener.local_addr().unwrap();
        let swift = format!(
            "200 OK\r\nX-Storage-Url: http://{address}/swift\r\nX-Auth-Token: t\r\n\
             X-Container-Bytes-Used: 0\r\nX-Container-Object-Count: 0"
        );

        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }

            let request = String::from_utf8(request).unwrap();
            let is_swift_setup = request.contains(" /swift/") && !request.contains("/config ");
            let status = if is_swift_setup { &swift } else { status };
            let response =
                format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    }

    #[test]
    fn failing_server_is_not_a_missing_repository() {
        for (cause, is_missing) in [
            ("stat /x/config: no such file or directory", true),
            ("Stat: The specified key does not exist.", true),
            ("blob.GetProperties: storage: service returned error: StatusCode=404", true),
            ("Stat: b2_download_file_by_name: 404: ", true),
            ("Stat: b2_download_file_by_name: 403: ", false),
            ("Stat: The AWS Access Key Id you provided does not exist in our records.", false),
            ("Stat: 503 Service Unavailable", false),
            ("Stat: Access Denied.", false),
            ("dial tcp: lookup s3: no such host", false),
        ] {
            let errors = format!(
                "Fatal: unable to open config file: {cause}\nIs there a repository at the following location?"
            );
            assert_eq!(missing_because(&errors).is_some(), is_missing, "{cause}");
        }
    }

    #[test]
    fn missing_bucket_is_a_missing_repository() {
        for errors in [
            "Fatal: unable to open repository at b2:a:b: Bucket: a: bucket not found",
            "Fatal: unable to open config file: Stat: The specified bucket does not exist\ns3:a/b",
        ] {
            assert_eq!(missing_because(errors), Some(errors));
        }
        assert_eq!(missing_because("Fatal: Load(<lock/1a>): <lock/1a> does not exist"), None);
    }
}
