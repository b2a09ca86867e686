//! How errors are printed.

use super::*;

#[test]
fn failure_dedups_causes_and_sets_exit_code() {
    let written = CapturedOutput::default();
    let mut out = Printer::to(written.clone());
    let cause =
        anyhow::anyhow!("no such file").context("read a.tar").context("read a.tar: no such file");
    let code = out.failure(&cause);
    assert_eq!(written.text(), "error: read a.tar: no such file\n");
    assert_eq!(format!("{code:?}"), format!("{:?}", ExitCode::from(1)));

    let usage = out.failure(&UsageError("which?".into()).into());
    assert_eq!(format!("{usage:?}"), format!("{:?}", ExitCode::from(2)));
    let pipe = io::Error::from(io::ErrorKind::BrokenPipe);
    assert_eq!(format!("{:?}", out.failure(&pipe.into())), format!("{:?}", ExitCode::SUCCESS));
}

/// A shared buffer that captures output.
#[derive(Clone, Default)]
pub(crate) struct CapturedOutput(std::sync::Arc<std::sync::Mutex<Vec<u8>>>);

impl CapturedOutput {
    pub(crate) fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }
}

impl Write for CapturedOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Printer {
    /// Creates a non-terminal printer that writes both stdout and stderr to one buffer.
    pub(crate) fn to(written: CapturedOutput) -> Printer {
        let out = Box::new(written.clone());
        let err = Box::new(written);
        Printer {
            out,
            err,
            out_color: false,
            err_color: false,
            live: false,
            awaited: String::new(),
        }
    }
}
