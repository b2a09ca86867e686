//! How each type of field converts between the model and protobuf.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

use dray_model::floating_ip::FloatingIpRequest;
use dray_model::object::ip_pool::AddressRange;
use dray_model::object::user::RoleBinding;
use dray_model::peer::Peer;
use dray_model::policy::PortRange;
use dray_model::validate::Violation;
use dray_model::{
    CpuMillis, MemoryBytes, WorkloadName, health, image, ingress, job, secret, selector, spec,
    update,
};
use dray_proto::convert::ValidationError;
use dray_proto::time::{WireTime, duration};
use dray_proto::v1 as wire;

/// Maximum number of violations that are reported for one spec. More than a person fixes at once,
/// and it bounds the work on hostile input.
const VIOLATIONS_MAX: usize = 100;

/// Maximum length of any list in a spec. Validation compares the items of some lists pairwise. This
/// keeps that to about a million comparisons.
const ITEMS_MAX: usize = 1024;

/// A model type that is stored in a protobuf field of the type `W`.
pub(super) trait Field<W>: Sized {
    /// Returns `None` if the field isn't set, and after reporting a violation.
    fn from_field(wire: W, at: &mut Path) -> Option<Self>;

    fn into_field(self) -> W;
}

/// A model type that is a protobuf message, or an item of a repeated field.
pub trait Message: Sized {
    type Wire;

    /// Returns `None` only after reporting a violation.
    fn read(wire: Self::Wire, at: &mut Path) -> Option<Self>;

    fn write(self) -> Self::Wire;
}

/// The path of the field that is being read, and the violations so far.
pub struct Path {
    path: String,
    violations: Vec<Violation>,
}

impl Path {
    pub(super) fn run<T>(
        root: &str,
        read: impl FnOnce(&mut Path) -> Option<T>,
    ) -> Result<T, ValidationError> {
        let mut at = Path { path: root.into(), violations: Vec::new() };
        match read(&mut at) {
            Some(value) if at.violations.is_empty() => Ok(value),
            Some(_) | None => Err(ValidationError { violations: at.violations }),
        }
    }

    /// Reads the field with the Rust name `name`.
    pub(super) fn read<W, T: Field<W>>(&mut self, name: &str, wire: W) -> Option<T> {
        self.within(name, |at| T::from_field(wire, at))
    }

    /// Reads a field that has no default.
    pub(super) fn require<W: Default + PartialEq, T: Field<W>>(
        &mut self,
        name: &str,
        wire: W,
    ) -> Option<T> {
        self.within(name, |at| {
            if wire == W::default() { at.refuse("is required") } else { T::from_field(wire, at) }
        })
    }

    pub(super) fn within<T>(&mut self, name: &str, read: impl FnOnce(&mut Path) -> T) -> T {
        let length = self.path.len();
        self.push(name);
        let value = read(self);
        self.path.truncate(length);
        value
    }

    /// Appends a list index such as `[0]`, or a field's name in camelCase.
    fn push(&mut self, name: &str) {
        if !name.starts_with('[') {
            self.path.push('.');
        }

        let mut words = name.trim_start_matches("r#").split('_');
        self.path.extend(words.next());
        self.path.extend(words.map(|word| {
            if word == "ip" { "IP".into() } else { word[..1].to_uppercase() + &word[1..] }
        }));
    }

    pub(super) fn refuse<T>(&mut self, problem: impl Display) -> Option<T> {
        if self.violations.len() < VIOLATIONS_MAX {
            self.violations
                .push(Violation { field: self.path.clone(), problem: problem.to_string() });
        }
        None
    }

    /// Refuses a name with a namespace, where only the workload's own namespace can be meant.
    pub(super) fn check_short(&mut self, name: &str) -> Option<()> {
        if name.contains('.') {
            return self
                .refuse("must be in the workload's own namespace: write the name without a dot");
        }
        Some(())
    }

    fn parse<T: FromStr<Err: Display>>(&mut self, text: &str) -> Option<T> {
        text.parse().map_or_else(|error| self.refuse(error), Some)
    }
}

/// Implements [`Message`] for structs that have the same name and fields in the model and in
/// protobuf.
///
/// `field` has its type's default, `field = value` has another one, and `field!` is required.
/// `field as name` has another name in protobuf. The fields after `;` exist only in the model.
macro_rules! structs {
    ($(
        $name:ident {
            $($field:ident $(as $wire:ident)? $(! $($required:lifetime)?)? $(= $default:expr)?,)+
            $(; $own:ident)?
        }
    )+) => {$(
        impl Message for $name {
            type Wire = wire::$name;

            fn read(wire: wire::$name, at: &mut Path) -> Option<Self> {
                $(let $field = structs!(
                    @read wire, at, [$($wire)? $field] $(= $default)? $(! $($required)?)?
                );)+
                Some($name { $($field: $field?,)+ $($own: Default::default())? })
            }

            fn write(self) -> wire::$name {
                let mut wire = wire::$name::default();
                $(structs!(
                    @write wire, [$($wire)? $field], field::Field::into_field(self.$field)
                );)+
                wire
            }
        }

        field::message_field!($name);
    )+};
    (@read $from:ident, $at:ident, [$name:ident $($model:ident)?] !) => {
        $at.require(stringify!($name), $from.$name)
    };
    (@read $from:ident, $at:ident, [$name:ident $($model:ident)?] = $default:expr) => {
        Some($at.read(stringify!($name), $from.$name).unwrap_or_else(|| $default))
    };
    (@read $from:ident, $at:ident, [$name:ident $($model:ident)?]) => {
        Some($at.read(stringify!($name), $from.$name).unwrap_or_default())
    };
    (@write $to:ident, [$name:ident $($model:ident)?], $value:expr) => { $to.$name = $value };
}
pub(super) use structs;

/// Lets a [`Message`] be a singular field. A message without any content is written as not set.
macro_rules! message_field {
    ($name:ty) => {
        impl $crate::spec::field::Field<Option<<$name as Message>::Wire>> for $name {
            fn from_field(wire: Option<<$name as Message>::Wire>, at: &mut Path) -> Option<Self> {
                <$name>::read(wire?, at)
            }

            fn into_field(self) -> Option<<$name as Message>::Wire> {
                Some(self.write()).filter(|wire| *wire != Default::default())
            }
        }
    };
}
pub(super) use message_field;

impl<W: Default, T: Field<W>> Field<W> for Option<T> {
    fn from_field(wire: W, at: &mut Path) -> Option<Self> {
        T::from_field(wire, at).map(Some)
    }

    fn into_field(self) -> W {
        self.map(T::into_field).unwrap_or_default()
    }
}

macro_rules! lists {
    ($($list:ident $(: $bound:ident)?),+) => {$(
        impl<T: Message $(+ $bound)?> Field<Vec<T::Wire>> for $list<T> {
            fn from_field(items: Vec<T::Wire>, at: &mut Path) -> Option<Self> {
                if items.len() > ITEMS_MAX {
                    return at.refuse(format_args!("must have at most {ITEMS_MAX} items"));
                }
                let read = |(i, item)| at.within(&format!("[{i}]"), |at| T::read(item, at));
                Some(items.into_iter().enumerate().filter_map(read).collect())
            }

            fn into_field(self) -> Vec<T::Wire> {
                self.into_iter().map(T::write).collect()
            }
        }
    )+};
}
lists!(Vec, BTreeSet: Ord);

impl Field<Option<wire::StringList>> for BTreeSet<Peer> {
    fn from_field(list: Option<wire::StringList>, at: &mut Path) -> Option<Self> {
        Field::from_field(list?.values, at)
    }

    fn into_field(self) -> Option<wire::StringList> {
        Some(wire::StringList { values: self.into_field() })
    }
}

/// Types that are the same in protobuf. A plain field whose value is the type's default counts as
/// not set.
macro_rules! same {
    ($($type:ty),+) => {$(
        impl Field<$type> for $type {
            fn from_field(wire: $type, _: &mut Path) -> Option<Self> {
                Some(wire).filter(|value| *value != <$type>::default())
            }

            fn into_field(self) -> $type {
                self
            }
        }

        impl Field<Option<$type>> for $type {
            fn from_field(wire: Option<$type>, _: &mut Path) -> Option<Self> {
                wire
            }

            fn into_field(self) -> Option<$type> {
                Some(self)
            }
        }
    )+};
}
same!(bool, i32, u32, u64, String, BTreeMap<String, String>, BTreeMap<String, u64>);

/// Types that are written as text.
macro_rules! texts {
    ($($type:ty),+) => {$(
        impl Field<String> for $type {
            fn from_field(text: String, at: &mut Path) -> Option<Self> {
                if text.is_empty() { None } else { at.parse(&text) }
            }

            fn into_field(self) -> String {
                self.to_string()
            }
        }
    )+};
}
texts!(
    dray_model::CpuBaseline,
    CpuMillis,
    MemoryBytes,
    selector::Selector,
    FloatingIpRequest,
    dray_model::Ipv4Net
);

macro_rules! text_items {
    ($($type:ty),+) => {$(
        impl Message for $type {
            type Wire = String;

            fn read(text: String, at: &mut Path) -> Option<Self> {
                at.parse(&text)
            }

            fn write(self) -> String {
                self.to_string()
            }
        }
    )+};
}
text_items!(String, Peer, RoleBinding, AddressRange, PortRange);

/// An affinity partner.
impl Message for WorkloadName {
    type Wire = String;

    fn read(text: String, at: &mut Path) -> Option<Self> {
        at.check_short(&text)?;
        at.parse(&text)
    }

    fn write(self) -> String {
        self.to_string()
    }
}

macro_rules! enums {
    ($($type:ty = $wire:ident),+) => {$(
        impl Field<i32> for $type {
            fn from_field(number: i32, at: &mut Path) -> Option<Self> {
                match wire::$wire::try_from(number) {
                    Ok(value) => value.try_into().ok(),
                    Err(_) => at.refuse(format_args!("unsupported value {number}")),
                }
            }

            fn into_field(self) -> i32 {
                wire::$wire::from(self).into()
            }
        }
    )+};
}
enums!(
    health::Scheme = Scheme,
    image::PullPolicy = PullPolicy,
    ingress::BackendProtocol = BackendProtocol,
    ingress::TlsMode = TlsMode,
    job::ConcurrencyPolicy = ConcurrencyPolicy,
    secret::OnChange = OnChange,
    spec::Egress = Egress,
    spec::MigrationEngine = MigrationEngine,
    spec::MigrationFallback = MigrationFallback,
    spec::MigrationMode = MigrationMode,
    spec::NodeLossPolicy = NodeLossPolicy,
    spec::OnTimeout = OnTimeout,
    spec::Protocol = Protocol,
    spec::RestartMode = RestartMode,
    spec::SessionAffinity = SessionAffinity,
    spec::Verification = Verification,
    spec::WorkloadKind = WorkloadType,
    update::UpdateOrder = UpdateOrder
);

/// A port number.
impl Field<u32> for u16 {
    fn from_field(number: u32, at: &mut Path) -> Option<Self> {
        number.try_into().map_or_else(|_| at.refuse("expected an integer from 0 to 65535"), Some)
    }

    fn into_field(self) -> u32 {
        self.into()
    }
}

impl Field<Option<u32>> for u16 {
    fn from_field(number: Option<u32>, at: &mut Path) -> Option<Self> {
        Field::from_field(number?, at)
    }

    fn into_field(self) -> Option<u32> {
        Some(self.into())
    }
}

impl Field<Option<prost_types::Duration>> for Duration {
    fn from_field(wire: Option<prost_types::Duration>, at: &mut Path) -> Option<Self> {
        let prost_types::Duration { seconds, nanos } = wire?;
        if seconds < 0 || nanos < 0 {
            at.refuse("must not be negative")
        } else {
            Some(Duration::from_millis(wire.ms()))
        }
    }

    fn into_field(self) -> Option<prost_types::Duration> {
        duration(self)
    }
}
