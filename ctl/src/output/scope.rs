//! The namespaces that a list covers, and how its table spells names.

use dray_model::namespace;

/// The namespaces that a list covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope<'a> {
    /// Names are shown relative to this namespace.
    One(&'a str),
    /// Names are shown without their namespace, which has a column of its own.
    All,
}

impl Scope<'_> {
    /// Shows names that are valid in any command without `--namespace`.
    pub(crate) const FULL_NAMES: Scope<'static> = Scope::One(namespace::DEFAULT);

    pub(crate) fn contains(self, name: &str) -> bool {
        self == Scope::All || self == Scope::One(namespace::of(name))
    }

    /// Spells a full name for a table.
    pub(crate) fn spell(self, name: &str) -> String {
        match self {
            Scope::One(current) => namespace::relative(name, current),
            Scope::All => namespace::short(name),
        }
    }

    /// Returns the header of the column that precedes all others, if there is one.
    pub(crate) fn namespace_column(self) -> Option<&'static str> {
        (self == Scope::All).then_some("NAMESPACE")
    }

    /// Returns the cells that identify an object: its namespace, if that has a column, and its
    /// name.
    pub(crate) fn cells(self, name: &str) -> Vec<String> {
        self.namespace_column()
            .map(|_| namespace::of(name).to_owned())
            .into_iter()
            .chain([self.spell(name)])
            .collect()
    }
}

/// The flag of every command that lists or selects the objects of a namespace.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct ScopeFlag {
    /// Include all namespaces, not only the current one
    #[arg(short = 'A', long)]
    all_namespaces: bool,
}

impl ScopeFlag {
    pub(crate) fn or(self, namespace: &str) -> Scope<'_> {
        if self.all_namespaces { Scope::All } else { Scope::One(namespace) }
    }
}
