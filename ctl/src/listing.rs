//! Lists and watches objects, for `get` and the `list` subcommands.

mod filter;
mod sort;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use dray_client::{CallError, Client, Selection, WatchEvent};
use dray_host::clock::unix_ms;
use dray_proto::v1::Namespace;
pub(crate) use filter::ObjectFilter;
use sort::SortField;

use crate::cluster_status::client_without_quorum;
use crate::error::{UsageError, bail_usage};
use crate::object::{self, Namespacing, Object, ObjectKind, ObjectSelection, ObjectWatch};
use crate::output::{Encoding, Format, PrintOptions, Printer, Scope, ScopeFlag, style, table};
use crate::render;
use crate::render::view::Change;

/// How long `get` waits for a response before checking whether the schedulers have a quorum. Longer
/// than an election, and well before a scheduler gives up waiting for a leader.
const QUORUM_CHECK_DELAY: Duration = Duration::from_secs(3);

/// The `get` flags that apply to every object kind.
#[derive(Debug, clap::Args)]
pub(crate) struct ListOptions {
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
    /// After listing the objects, watch for changes
    #[arg(short, long)]
    watch: bool,
    /// Label selector: a comma-separated list of key=value, key!=value, key, !key or 'key in (a,b)'
    #[arg(short = 'l', long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    selector: String,
    /// Do not print column headers
    #[arg(long)]
    no_headers: bool,
    /// Add a column with the labels
    #[arg(long)]
    show_labels: bool,
    /// Sort by a field of `-o json`, such as .node or .metadata.createdAt
    #[arg(long, value_name = "JSONPATH", conflicts_with = "watch")]
    sort_by: Option<SortField>,
    #[command(flatten)]
    scope: ScopeFlag,
}

impl ListOptions {
    fn style<'a>(&self, scope: Scope<'a>) -> PrintOptions<'a> {
        PrintOptions {
            headers: !self.no_headers,
            labels: self.show_labels,
            scope,
            ..style(self.output)
        }
    }

    fn sort(&self, objects: &mut Vec<Object>, out: &mut Printer) -> serde_json::Result<()> {
        let Some(field) = &self.sort_by else { return Ok(()) };
        if !field.sort(objects)? && !objects.is_empty() {
            out.warning("no object has the field of --sort-by; `-o json` shows the fields");
        }
        Ok(())
    }
}

/// Lists or watches the objects that the arguments of `get` name.
pub(crate) async fn get(
    words: &[String],
    filter: &ObjectFilter,
    options: &ListOptions,
    client: &Client,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let scope = options.scope.or(namespace);
    if let Some(kinds) = several_kinds(words)? {
        return show_kinds(&kinds, filter, options, client, scope, out).await;
    }

    let mut target = ObjectSelection::find(client, words, namespace).await?;
    let filter = filter.clone().resolve_for(&mut target, namespace)?;
    list_or_watch(target, &filter, options, client, scope, out).await
}

/// Parses `all` and `KIND,KIND...`. Returns `None` for any other arguments.
fn several_kinds(words: &[String]) -> Result<Option<Vec<ObjectKind>>, UsageError> {
    match words {
        [word] if word == "all" => {
            Ok(Some(vec![ObjectKind::Workload, ObjectKind::Task, ObjectKind::Volume]))
        }
        [word] if word.contains(',') => {
            word.split(',').map(str::parse).collect::<Result<_, _>>().map(Some)
        }
        _ => Ok(None),
    }
}

/// Lists the objects of several kinds, in one table per kind.
async fn show_kinds(
    kinds: &[ObjectKind],
    filter: &ObjectFilter,
    options: &ListOptions,
    client: &Client,
    scope: Scope<'_>,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let ListOptions { output, watch, selector, .. } = options;
    if *watch || *filter != ObjectFilter::default() {
        bail_usage!("several kinds can't be watched or filtered; name one, as in `get tasks -w`");
    }

    let mut lists = Vec::new();
    for &kind in kinds {
        let mut list = object::select(client, kind, &kind.selection(selector, scope)).await?;
        options.sort(&mut list, out)?;
        lists.push(list);
    }

    lists.retain(|list| !list.is_empty());
    let style = options.style(scope);
    if !output.is_human_readable() {
        out.object_list(&lists.concat(), style)?;
    } else if lists.is_empty() {
        let names: Vec<_> = kinds.iter().map(|kind| kind.plural()).collect();
        out.note(none_found(client, &names.join(" or "), scope).await);
    } else {
        let tables: Vec<_> = lists.iter().map(|list| render::table(list, style)).collect();
        out.bytes(tables.join("\n").as_bytes())?;
    }

    Ok(ExitCode::SUCCESS)
}

/// Lists all objects of a kind, for `list` subcommands such as `volume list`.
pub(crate) async fn list(
    kind: ObjectKind,
    args: &ListOptions,
    client: &Client,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let target = ObjectSelection { kind, names: Vec::new() };
    list_or_watch(target, &ObjectFilter::default(), args, client, args.scope.or(namespace), out)
        .await
}

/// Prints all objects of a kind, for `list` subcommands that have only `--output`, such as
/// `image list`.
pub(crate) async fn print_all(
    client: &Client,
    kind: ObjectKind,
    scope: Scope<'_>,
    format: Format,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let all = object::select(client, kind, &kind.selection("", scope)).await?;
    if all.is_empty() && format.is_human_readable() {
        out.note(none_found(client, kind.plural(), scope).await);
    }
    out.object_list(&all, PrintOptions { scope, ..style(format) })
}

/// Says that a list is empty, and whether that is because its namespace doesn't exist.
async fn none_found(client: &Client, what: &str, scope: Scope<'_>) -> String {
    match scope {
        Scope::One(name) if scope != Scope::FULL_NAMES => {
            match client.find::<Namespace>(name).await {
                Ok(None) => format!("No {what} found: namespace {name} does not exist."),
                Ok(Some(_)) | Err(_) => format!("No {what} found in namespace {name}."),
            }
        }
        Scope::One(_) | Scope::All => format!("No {what} found."),
    }
}

/// Lists or watches the objects of one kind. If the schedulers have no quorum, prints their last
/// known state, and the exit code is 1.
async fn list_or_watch(
    target: ObjectSelection,
    filter: &ObjectFilter,
    args: &ListOptions,
    client: &Client,
    scope: Scope<'_>,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    check_names_fit_flags(&target, args, scope)?;

    // Kinds such as nodes are in no namespace.
    let scope = if target.kind.namespacing() == Namespacing::None { Scope::All } else { scope };
    let style = args.style(scope);

    // Objects that are named, or whose events are asked for, may be in any namespace.
    let is_specific = !target.names.is_empty() || filter.names_objects();
    let selection =
        target.kind.selection(&args.selector, if is_specific { Scope::All } else { scope });
    if args.watch {
        let is_selected =
            |object: &Object| is_named(&target, object) && filter.matches(object, style.now_ms);
        let watch = ObjectWatch::open(client, target.kind, selection).await?;
        return follow(client, watch, is_selected, WatchTable::new(target.kind, style), out).await;
    }

    let Listed { mut objects, is_stale } =
        fetch_or_last_known(client, &target, &selection, out).await?;
    objects.retain(|object| filter.matches(object, style.now_ms));
    args.sort(&mut objects, out)?;

    if objects.is_empty() && args.output.is_human_readable() {
        // For one namespace, `none_found` would look it up, which times out without a quorum.
        let scope = if is_stale { Scope::All } else { scope };
        out.note(none_found(client, target.kind.plural(), scope).await);
    }

    // In JSON and YAML, an object that was asked for by name is printed bare. Any other result is a
    // `kind: List`, even if it has only one object.
    if target.names.len() == 1 {
        out.objects(&objects, style)?;
    } else {
        out.object_list(&objects, style)?;
    }
    warn_about_silent_node(&objects, out);

    Ok(if is_stale { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Refuses the names of objects together with flags that select objects in another way.
fn check_names_fit_flags(
    target: &ObjectSelection,
    args: &ListOptions,
    scope: Scope<'_>,
) -> Result<(), UsageError> {
    if target.names.is_empty() {
        return Ok(());
    }

    if !args.selector.is_empty() {
        bail_usage!("names cannot be combined with --selector");
    }
    if scope == Scope::All && target.kind.namespacing() == Namespacing::InName {
        bail_usage!(
            "names cannot be combined with --all-namespaces; use -n NAMESPACE or NAME.NAMESPACE"
        );
    }
    Ok(())
}

/// The objects that a read has returned.
struct Listed {
    objects: Vec<Object>,
    /// Whether they are only the last known state, because the schedulers have no quorum.
    is_stale: bool,
}

/// Fetches the objects. Without a quorum, the fetch would only time out. So if it is slow, this
/// checks for a quorum meanwhile and, if there is none, returns one scheduler's last known state.
async fn fetch_or_last_known(
    client: &Client,
    target: &ObjectSelection,
    selection: &Selection,
    out: &mut Printer,
) -> anyhow::Result<Listed> {
    let quorum_lost = async {
        tokio::time::sleep(QUORUM_CHECK_DELAY).await;
        client_without_quorum(client).await
    };

    // Cancel-safe: both arms only read. If there is a quorum, the second yields `None`, and the
    // read continues.
    let scheduler = tokio::select! {
        fetched = fetch(client, target, selection) => {
            return Ok(Listed { objects: fetched?, is_stale: false });
        }
        Some(scheduler) = quorum_lost => scheduler,
    };

    out.warning("the schedulers have no quorum; showing the last known state, which may be stale");
    let stale = Selection { allow_stale: true, ..selection.clone() };
    let mut objects = object::select(&scheduler, target.kind, &stale).await?;
    objects.retain(|object| is_named(target, object));
    Ok(Listed { objects, is_stale: true })
}

/// Warns, once, if the state of a task may be stale because its node can't report.
fn warn_about_silent_node(objects: &[Object], out: &mut Printer) {
    for object in objects {
        if let Object::Task(task) = object
            && task.node_silent
            && !task.message.is_empty()
        {
            out.warning(&task.message);
            return;
        }
    }
}

fn is_named(target: &ObjectSelection, object: &Object) -> bool {
    target.names.is_empty() || target.names.contains(&object.name())
}

async fn fetch(
    client: &Client,
    target: &ObjectSelection,
    selection: &Selection,
) -> anyhow::Result<Vec<Object>> {
    if target.names.is_empty() {
        return Ok(object::select(client, target.kind, selection).await?);
    }

    let mut objects = Vec::new();
    for name in &target.names {
        objects.push(object::get(client, target.kind, name).await?);
    }

    Ok(objects)
}

/// Prints each object that `is_selected` accepts, whenever it changes. Returns only on error,
/// including when stdout is closed.
async fn follow(
    client: &Client,
    mut watch: ObjectWatch<'_>,
    is_selected: impl Fn(&Object) -> bool,
    mut table: WatchTable<'_>,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    // The last state of each object that was printed, because a removal reports only the name.
    let mut last_printed: BTreeMap<String, Object> = BTreeMap::new();
    loop {
        match next_event(client, &mut watch, out).await? {
            WatchEvent::Updated(object) => {
                let was_printed = last_printed.remove(&object.name()).is_some();
                let matches_now = is_selected(&object);

                // An object that no longer matches, such as a task that has left the selected node,
                // is printed one last time.
                if matches_now || was_printed {
                    let removed = false;
                    print_change(&object, removed, &mut table, out)?;
                }
                // `Event` objects aren't remembered, because their expiry is not worth a row.
                if matches_now && object.kind() != ObjectKind::Event {
                    last_printed.insert(object.name(), object);
                }
            }
            WatchEvent::Removed(object) => {
                if let Some(last) = last_printed.remove(&object.name())
                    && is_selected(&last)
                {
                    let removed = true;
                    print_change(&last, removed, &mut table, out)?;
                }
            }
            // The table holds back the initial objects until now, to align their columns.
            WatchEvent::Synced if table.style.format.is_human_readable() => {
                table.print_initial_objects(out)?;
            }
            WatchEvent::Synced | WatchEvent::Restarted => {}
        }
    }
}

/// Prints an object that was updated or `removed`, in the format of the table's style.
fn print_change(
    object: &Object,
    removed: bool,
    table: &mut WatchTable<'_>,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let style = table.style;
    let change = |encoding: Encoding| Change { object: encoding.adapt(object.json()), removed };
    match style.format {
        Format::Table | Format::Wide => table.print_row(out, object, removed)?,
        Format::Data(Encoding::Json) => out.json_line(&change(Encoding::Json))?,
        Format::Data(Encoding::Yaml) => {
            out.line("---")?;
            out.yaml(&change(Encoding::Yaml))?;
        }
        Format::Data(jsonpath) => out.data(jsonpath, &change(jsonpath))?,
        Format::Name => {
            let gone = if removed { " removed" } else { "" };
            out.line(format_args!("{}{gone}", render::reference(object, style.scope)))?;
        }
    }
    Ok(())
}

/// Returns the next watch event. Without `--timeout`, waits indefinitely for unreachable
/// schedulers.
async fn next_event(
    client: &Client,
    watch: &mut ObjectWatch<'_>,
    out: &mut Printer,
) -> Result<WatchEvent<Object>, CallError> {
    loop {
        match watch.next().await {
            Err(CallError::Unreachable { .. }) if client.wait_limit().is_none() => {
                out.warning(
                    "no scheduler is responding; the watch will resume once one is reachable",
                );
                watch.until_served().await;
                out.note("reconnected to a scheduler");
            }
            change => return change,
        }
    }
}

/// The table printed by `get --watch`. The objects that exist at the start are printed together,
/// with aligned columns. Rows printed later may widen the columns, but never narrow them.
struct WatchTable<'a> {
    style: PrintOptions<'a>,
    kind: ObjectKind,
    initial_objects: Option<Vec<Object>>,
    widths: Vec<usize>,
}

impl<'a> WatchTable<'a> {
    fn new(kind: ObjectKind, style: PrintOptions<'a>) -> WatchTable<'a> {
        WatchTable { style, kind, initial_objects: Some(Vec::new()), widths: Vec::new() }
    }

    /// Prints the row of an object that has changed. Before `print_initial_objects`, only collects
    /// the object.
    fn print_row(
        &mut self,
        out: &mut Printer,
        object: &Object,
        removed: bool,
    ) -> std::io::Result<()> {
        if let Some(initial_objects) = self.initial_objects.as_mut() {
            if !removed {
                initial_objects.push(object.clone());
            }
            return Ok(());
        }

        let style = PrintOptions { now_ms: unix_ms(), ..self.style };
        let mut cells = render::row(object, style);
        let name_column =
            render::heading(self.kind, style).iter().position(|title| *title == "NAME");
        if removed && let Some(name) = cells.get_mut(name_column.unwrap_or(0)) {
            name.push_str(" (removed)");
        }

        // Without `-o wide`, a last column says what is wrong with the object, if anything.
        if style.format == Format::Table {
            cells.push(object.remark(style.now_ms));
        }

        self.widths = table::widths(&self.widths, std::iter::once(&cells));
        out.line(table::padded(&cells, &self.widths))
    }

    fn print_initial_objects(&mut self, out: &mut Printer) -> std::io::Result<()> {
        let Some(first) = self.initial_objects.take() else { return Ok(()) };
        let heading = render::heading(self.kind, self.style);
        let rows: Vec<_> = first.iter().map(|object| render::row(object, self.style)).collect();
        let titles = heading.iter().map(|title| (*title).to_owned()).collect();
        self.widths = table::widths(&[], rows.iter().chain(std::iter::once(&titles)));
        if !first.is_empty() {
            return out.bytes(render::table(&first, self.style).as_bytes());
        }
        out.table(if self.style.headers { &heading } else { &[] }, rows)
    }
}
