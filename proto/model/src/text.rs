//! Types that are serialized as their text form.

/// Implements the conversions that `#[serde(try_from = "String", into = "String")]` needs, from a
/// type's `FromStr` and `Display`.
macro_rules! string_conversions {
    ($type:ident) => {
        impl TryFrom<String> for $type {
            type Error = <$type as FromStr>::Err;
            fn try_from(text: String) -> Result<Self, Self::Error> {
                text.parse()
            }
        }

        impl From<$type> for String {
            fn from(value: $type) -> String {
                value.to_string()
            }
        }
    };
}
pub(crate) use string_conversions;
