//! The macro that turns the declaration of a CRIU message into a type with accessors.

/// Declares messages. A field is written as `LABEL GETTER, SETTER: TYPE = NUMBER;`, and needs no
/// setter. The labels are those of protobuf, and `editable` for repeated messages that are changed
/// in place.
macro_rules! messages {
    ($(
        $(#[$doc:meta])*
        $name:ident<$image:lifetime> {$(
            $(#[$field_doc:meta])*
            $label:ident $getter:ident $(, $setter:ident)?: $type:ty = $number:literal;
        )*}
    )*) => {$(
        $(#[$doc])*
        #[derive(Debug, Clone, Default, PartialEq, Eq)]
        pub struct $name<$image>(RawMessage<$image>);

        impl<$image> Message<$image> for $name<$image> {
            fn from_raw(raw: RawMessage<$image>) -> Self {
                Self(raw)
            }

            fn encode(&self) -> Vec<u8> {
                self.0.encode()
            }
        }

        impl<$image> $name<$image> {$(
            accessors!($(#[$field_doc])* $label $getter $(, $setter)?: $type = $number);
        )*}
    )*};
}

macro_rules! accessors {
    ($(#[$doc:meta])* required $getter:ident $(, $setter:ident)?: $type:ty = $number:literal) => {
        $(#[$doc])*
        ///
        /// # Errors
        /// Fails if the field is duplicated or invalid, or is missing and its type has no default.
        pub fn $getter(&self) -> Result<$type, MalformedMessage> {
            self.0.required($number)
        }

        $(pub fn $setter(&mut self, value: $type) {
            self.0.set($number, [value]);
        })?
    };
    ($(#[$doc:meta])* optional $getter:ident $(, $setter:ident)?: $type:ty = $number:literal) => {
        $(#[$doc])*
        ///
        /// # Errors
        /// Fails if the field is duplicated or invalid.
        pub fn $getter(&self) -> Result<Option<$type>, MalformedMessage> {
            self.0.optional($number)
        }

        $(pub fn $setter(&mut self, value: Option<$type>) {
            self.0.set($number, value);
        })?
    };
    ($(#[$doc:meta])* repeated $getter:ident $(, $setter:ident)?: $type:ty = $number:literal) => {
        $(#[$doc])*
        pub fn $getter(&self) -> impl Iterator<Item = Result<$type, MalformedMessage>> {
            self.0.repeated::<$type>($number)
        }

        $(pub fn $setter(&mut self, values: impl IntoIterator<Item = $type>) {
            self.0.set($number, values);
        })?
    };
    ($(#[$doc:meta])* editable $getter:ident, $editor:ident: $type:ty = $number:literal) => {
        accessors!($(#[$doc])* repeated $getter: $type = $number);

        /// Applies `edit` to each nested message of the field, in place.
        ///
        /// # Errors
        /// Fails if a value is not a message, or `edit` fails. Earlier messages stay edited.
        pub fn $editor(
            &mut self,
            edit: impl FnMut(&mut $type) -> Result<(), MalformedMessage>,
        ) -> Result<(), MalformedMessage> {
            self.0.edit_each($number, edit)
        }
    };
}

pub(super) use {accessors, messages};
