//! Runs shell scripts as root, on this machine or over the system's `ssh`, with the user's keys and
//! configuration.

use std::process::{ExitStatus, Stdio};

use anyhow::{Context as _, Result, anyhow, ensure};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;

use super::private_temp_dir;
use crate::connection::variable;
use crate::error::bail_usage;

/// The exit code with which ssh reports its own errors.
const SSH_FAILED: i32 = 255;
/// Number of lines of a failed script's output that the error shows. Enough for an error and what
/// led to it, on one screen.
const ERROR_LINES_MAX: usize = 15;
/// Limits a script's output, because the machine may be compromised. Far more than the scripts
/// print.
const OUTPUT_BYTES_MAX: u64 = 1 << 20;
const SSH_OPTIONS: [&str; 7] = [
    "ConnectTimeout=15",
    "ServerAliveInterval=15",
    "ControlMaster=auto",
    "ControlPersist=10",
    "RequestTTY=no",
    "ForwardAgent=no",
    "ForwardX11=no",
];

#[derive(Debug, Default, clap::Args)]
pub(crate) struct SshFlags {
    /// The ssh command, e.g. 'ssh -i KEY -p 2222' [env: DRAY_SSH]
    #[arg(long, value_name = "COMMAND")]
    ssh: Option<String>,
}

pub(super) enum Shell {
    Local,
    Ssh {
        command: Vec<String>,
        destination: String,
        /// Has the socket through which all scripts share one connection, so that ssh asks for a
        /// password only once.
        control: TempDir,
    },
}

impl Shell {
    /// Returns a shell on the ssh `destination`, or on this machine if there is none. Doesn't
    /// connect yet.
    pub(super) fn new(destination: Option<&str>, flags: &SshFlags) -> Result<Shell> {
        let Some(destination) = destination else {
            ensure!(
                cfg!(target_os = "linux"),
                "this machine can't be a node, because it doesn't run Linux; name another as \
                 [USER@]HOST to `cluster init`, `node add` or `doctor`"
            );
            ensure!(
                rustix::process::geteuid().is_root(),
                "this command must run as root; use sudo"
            );
            return Ok(Shell::Local);
        };

        let command =
            flags.ssh.clone().or_else(|| variable("DRAY_SSH")).unwrap_or_else(|| "ssh".into());
        let Some(command) = shlex::split(&command).filter(|words| !words.is_empty()) else {
            bail_usage!("invalid ssh command {command:?}");
        };
        // The directory holds ssh's control socket, through which the scripts share a connection.
        let control = private_temp_dir()?;
        Ok(Shell::Ssh { command, destination: destination.into(), control })
    }

    /// Runs a script until its first error, and returns its standard output.
    pub(super) async fn run(&self, script: &str, input: &[u8]) -> Result<String> {
        // Scripts read `$ssh_connection` instead of `$SSH_CONNECTION`, because sudo drops that
        // variable. `self.command` passes its value as `$1`.
        let mut command = self.command(&format!("set -eu\nssh_connection=$1\n{script}"))?;
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);

        let program = command.as_std().get_program().display().to_string();
        let mut child = command.spawn().with_context(|| format!("failed to run {program}"))?;
        let mut stdin = child.stdin.take().context("the script has no input")?;

        // A write error is ignored: a script that doesn't read its input has failed, and says why
        // on stderr. All three pipes are served at once, so that a full one can't block the script.
        let write = async move { anyhow::Ok(stdin.write_all(input).await.is_ok()) };
        let (_, stdout, stderr) =
            tokio::try_join!(write, read(child.stdout.take()), read(child.stderr.take()))?;
        let status = child.wait().await.with_context(|| format!("failed to wait for {program}"))?;
        if status.success() { Ok(stdout) } else { Err(self.script_error(status, &stderr)) }
    }

    /// Explains why a script has failed, with the end of what it has written to stderr.
    fn script_error(&self, status: ExitStatus, stderr: &str) -> anyhow::Error {
        // If the script ran `clusterctl`, keep only its final error. The lines before are progress.
        let final_error = stderr.rsplit_once("\nerror: ").map_or(stderr, |(_, last)| last);
        let lines: Vec<&str> = final_error.lines().collect();
        let stderr = lines[lines.len().saturating_sub(ERROR_LINES_MAX)..].join("\n");

        match (self, status.code()) {
            (Shell::Ssh { .. }, Some(SSH_FAILED)) => {
                anyhow!(
                    "ssh to {self} failed: {stderr}\n\
                     repeating the command is safe, and continues where it stopped"
                )
            }
            _ if stderr.is_empty() => anyhow!("on {self}: a script failed with {status}"),
            _ => anyhow!("on {self}: {}", stderr.trim_start_matches("error: ")),
        }
    }

    /// Runs several commands as one script, and returns the trimmed output of each.
    pub(super) async fn run_each(&self, commands: &[String]) -> Result<Vec<String>> {
        // A NUL byte precedes each output. Whatever comes before the first is from a login script.
        let script: String =
            commands.iter().map(|command| format!("printf '\\0'; {command}\n")).collect();
        let output = self.run(&script, b"").await?;
        Ok(output.split('\0').skip(1).map(|part| part.trim().to_owned()).collect())
    }

    /// Runs a script in a temporary directory with these files.
    pub(super) async fn run_with_files(
        &self,
        script: &str,
        files: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<[u8]>)>,
    ) -> Result<String> {
        let mut archive = tar::Builder::new(Vec::new());
        for (name, bytes) in files {
            let mut header = tar::Header::new_gnu();
            header.set_size(bytes.as_ref().len() as u64);
            header.set_mode(0o755);
            archive.append_data(&mut header, name.as_ref(), bytes.as_ref())?;
        }

        // apt reads packages as another user.
        let enter = "dir=$(mktemp -d /var/tmp/dray.XXXXXX); trap 'rm -rf \"$dir\"' EXIT
            trap 'exit 1' HUP INT PIPE TERM
            cd \"$dir\"; tar -xmo; chmod 755 .";
        self.run(&format!("{enter}\n{script}"), &archive.into_inner()?).await
    }

    fn command(&self, script: &str) -> Result<Command> {
        let Some(ssh) = self.ssh(&[]) else {
            let mut command = Command::new("sh");
            command.args(["-c", script, "sh", ""]);
            return Ok(command);
        };

        let mut command = Command::from(ssh);
        command.arg(format!(
            "$([ \"$(id -u)\" = 0 ] || echo sudo -n) sh -c {} sh \"$SSH_CONNECTION\"",
            quote(script)?
        ));

        Ok(command)
    }

    fn ssh(&self, arguments: &[&str]) -> Option<std::process::Command> {
        let Shell::Ssh { command, destination, control } = self else { return None };
        let mut ssh = std::process::Command::new(command.first()?);
        ssh.args(&command[1..]).args(SSH_OPTIONS.iter().flat_map(|option| ["-o", option]));
        ssh.arg("-S").arg(control.path().join("ssh")).args(arguments).args(["--", destination]);
        Some(ssh)
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // On failure, the shared connection times out.
        let _ = self.ssh(&["-O", "exit"]).map(|mut ssh| ssh.output());
    }
}

impl std::fmt::Display for Shell {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Shell::Local => f.write_str("this machine"),
            Shell::Ssh { destination, .. } => f.write_str(destination),
        }
    }
}

async fn read(from: Option<impl AsyncRead + Unpin>) -> Result<String> {
    let mut bytes = Vec::new();
    from.context("the script has no output")?
        .take(OUTPUT_BYTES_MAX)
        .read_to_end(&mut bytes)
        .await?;
    ensure!((bytes.len() as u64) < OUTPUT_BYTES_MAX, "the machine prints too much");
    Ok(String::from_utf8_lossy(&bytes).into())
}

pub(super) fn quote(word: &str) -> Result<String> {
    Ok(shlex::try_quote(word)?.into())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::{Shell, SshFlags};

    #[test]
    fn control_directory_is_private() {
        let shell = Shell::new(Some("host"), &SshFlags { ssh: Some("true".into()) }).unwrap();
        let Shell::Ssh { control, .. } = &shell else { panic!("the shell is local") };
        assert_eq!(control.path().metadata().unwrap().permissions().mode() & 0o777, 0o700);
    }

    #[tokio::test]
    async fn endless_output_is_an_error() {
        for script in ["exec yes", "exec yes >&2"] {
            let error = Shell::Local.run(script, b"").await.unwrap_err();
            assert_eq!(error.to_string(), "the machine prints too much");
        }
    }
}
