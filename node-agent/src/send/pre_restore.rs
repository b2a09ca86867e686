//! Connects the source of a pre-restore to the migration's stream.

use std::collections::BTreeMap;
use std::io::{self, Write as _};

use anyhow::{Result, ensure};
use dray_migration::SharedNamespaces;
use dray_migration::dirty::{DirtyTracking, PageBatch};
use dray_prerestore::{Error, Sink, Source, SourceSpec, Unsupported, Update};
use dray_runtime::security_context;

use super::batcher::{PageBatcher, PageRoute};
use super::memory::{PART_BYTES_MAX, PART_BYTES_MIN};
use super::task::DumpCandidate;
use crate::machine::Machine;
use crate::transfer::{Outbox, PRE_RESTORE_ARCHIVE, PageStreamWriter, Pages};

pub(super) struct PreRestoreSender {
    pub(super) source: Source,
    outbox: Outbox,
    stream: PageStreamWriter,
}

/// The route over the page stream.
struct Series<'a> {
    outbox: &'a Outbox,
    stream: &'a mut PageStreamWriter,
    has_begun: bool,
}

struct StreamSink<'a> {
    pages: PageBatcher<Series<'a>>,
    allowance: &'a dyn Fn() -> u64,
    /// Fault injection, which `verify: contents` must detect.
    loses_pages: bool,
}

/// Opens the source's side of a pre-restore, without any effect on the task. Fails if pre-restore
/// doesn't support the task as it is now.
pub(super) fn open_source(machine: &Machine, candidate: &DumpCandidate) -> Result<Source> {
    let tracking = DirtyTracking::detect();
    ensure!(tracking != DirtyTracking::None, Error::from(Unsupported::Mode));

    let mut specs = BTreeMap::new();
    for DumpCandidate { member, spec, .. } in candidate.with_sidecars() {
        let bundle = machine.bundle(member)?;
        ensure!(
            spec.shares != Some(SharedNamespaces::Processes),
            Error::from(Unsupported::SharedProcesses)
        );
        ensure!(!bundle.has_terminal(), Error::from(Unsupported::Terminal));
        ensure!(!bundle.delegates_cgroup(), Error::from(Unsupported::Sandbox));

        let sandbox = security_context(&bundle)?;
        specs.insert(
            member.number,
            SourceSpec {
                container: spec.clone(),
                sandbox,
                upper_dir: bundle.upper_dir(),
                tracking,
            },
        );
    }

    Ok(Source::new(specs)?)
}

impl PreRestoreSender {
    pub(super) fn new(source: Source, outbox: Outbox, stream: PageStreamWriter) -> Self {
        Self { source, outbox, stream }
    }

    pub(super) fn send_while(
        &mut self,
        part_bytes: u64,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<()> {
        let allowance =
            || if should_continue() { part_bytes.clamp(PART_BYTES_MIN, PART_BYTES_MAX) } else { 0 };
        let mut sink = StreamSink::new(&self.outbox, &mut self.stream, &allowance);
        self.source.send(&mut sink).and(sink.flush())?;
        Ok(())
    }

    /// Sends the last round, and an encoded [`Update::Frozen`].
    pub(super) fn finish(&mut self, state: &[u8], loses_pages: bool) -> Result<()> {
        send_update(&self.outbox, state)?;

        let mut sink = StreamSink::new(&self.outbox, &mut self.stream, &|| PART_BYTES_MAX);
        sink.loses_pages = loses_pages;
        let sent = self.source.send_frozen(&mut sink).and(sink.flush());

        if self.stream.is_open() {
            return Ok(sent?);
        }
        // Most likely the target has failed, and will say why. If not, this series never arrives.
        send_update(&self.outbox, &Update::Pages.encode()?)
    }

    pub(super) fn abandon(&self) -> Result<()> {
        send_update(&self.outbox, &Update::Abandon.encode()?)
    }
}

impl PageRoute for Series<'_> {
    /// Small enough to stay in the CPU's cache between reading and encrypting.
    const BATCH_BYTES: usize = 256 << 10;

    fn send(&mut self, pages: Pages) -> Result<()> {
        if !std::mem::replace(&mut self.has_begun, true) {
            send_update(self.outbox, &Update::Pages.encode()?)?;
        }
        self.stream.send(pages)
    }
}

impl<'a> StreamSink<'a> {
    fn new(
        outbox: &'a Outbox,
        stream: &'a mut PageStreamWriter,
        allowance: &'a dyn Fn() -> u64,
    ) -> Self {
        let series = Series { outbox, stream, has_begun: false };
        Self { pages: PageBatcher::new(series, 0), allowance, loses_pages: false }
    }

    /// Makes the target write all pages before it applies the next update.
    fn flush(&mut self) -> Result<(), Error> {
        self.pages.send().map_err(io::Error::other)?;
        let series = &mut self.pages.route;
        if std::mem::take(&mut series.has_begun) {
            series.stream.end_series().map_err(io::Error::other)?;
        }
        Ok(())
    }
}

impl Sink for StreamSink<'_> {
    fn update(&mut self, update: &Update) -> Result<(), Error> {
        self.flush()?;
        Ok(send_update(self.pages.route.outbox, &update.encode()?).map_err(io::Error::other)?)
    }

    fn pages(&mut self, owner: u32, pages: PageBatch<'_>) -> Result<(), Error> {
        if std::mem::take(&mut self.loses_pages) {
            return Ok(());
        }
        self.pages.switch_to(owner).map_err(io::Error::other)?;
        Ok(self.pages.add(pages).map_err(io::Error::other)?)
    }

    fn allowance(&mut self) -> u64 {
        if self.pages.route.stream.is_open() { (self.allowance)() } else { 0 }
    }
}

fn send_update(outbox: &Outbox, encoded: &[u8]) -> Result<()> {
    let mut writer = outbox.archive(PRE_RESTORE_ARCHIVE.to_owned());
    writer.write_all(encoded)?;
    writer.finish()
}
