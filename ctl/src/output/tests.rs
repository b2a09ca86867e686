//! How errors are printed.

use super::*;

#[test]
fn an_error_tells_its_causes_once_and_chooses_the_exit_code() {
    let written = Written::default();
    let mut out = Out::to(written.clone());
    let cause = anyhow::anyhow!("no such file").context("read a.tar").context("read a.tar: no such file");
    let code = out.failure(&cause);
    assert_eq!(written.text(), "error: read a.tar: no such file\n");
    assert_eq!(format!("{code:?}"), format!("{:?}", ExitCode::from(1)));
    let usage = out.failure(&Usage("which?".into()).into());
    assert_eq!(format!("{usage:?}"), format!("{:?}", ExitCode::from(2)));
    let pipe = io::Error::from(io::ErrorKind::BrokenPipe);
    assert_eq!(format!("{:?}", out.failure(&pipe.into())), format!("{:?}", ExitCode::SUCCESS));
}

/// A shared buffer that captures output.
#[derive(Clone, Default)]
pub(crate) struct Written(std::sync::Arc<std::sync::Mutex<Vec<u8>>>);

impl Written {
    pub(crate) fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }
}

impl Write for Written {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Out {
    /// Creates a non-terminal printer that writes both stdout and stderr to one buffer.
    pub(crate) fn to(written: Written) -> Out {
        let (out, err) = (Box::new(written.clone()), Box::new(written));
        Out { out, err, out_color: false, err_color: false, live: false, awaited: String::new() }
    }
}
