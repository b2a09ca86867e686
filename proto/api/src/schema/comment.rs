//! Reads the comments of the `.proto` files.

use std::sync::LazyLock;

use prost_reflect::{
    DescriptorPool, EnumDescriptor, EnumValueDescriptor, FieldDescriptor, FileDescriptor,
    MessageDescriptor, MethodDescriptor, ServiceDescriptor,
};

use crate::descriptor;

/// The descriptors of the public API, with their comments.
pub(super) static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| descriptor::decode(dray_proto::COMMENTED_DESCRIPTORS));

/// A part of a `.proto` file.
pub(super) trait Commented {
    /// Returns the comment above the part, as one line of Markdown. Empty if there is none.
    fn comment(&self) -> String;
}

macro_rules! commented {
    ($($part:ty),+) => {$(
        impl Commented for $part {
            fn comment(&self) -> String {
                comment_at(&self.parent_file(), self.path())
            }
        }
    )+};
}
commented!(
    ServiceDescriptor,
    MethodDescriptor,
    MessageDescriptor,
    FieldDescriptor,
    EnumDescriptor,
    EnumValueDescriptor
);

/// Looks the file up by name, so that descriptors from the pool without comments work too.
fn comment_at(file: &FileDescriptor, path: &[i32]) -> String {
    let file = POOL.get_file_by_name(file.name()).expect("both pools have the same files");
    let mut locations =
        file.file_descriptor_proto().source_code_info.iter().flat_map(|info| &info.location);
    let text = locations
        .find(|location| location.path == path)
        .map_or("", |location| location.leading_comments());
    with_json_names(&text.split_whitespace().collect::<Vec<_>>().join(" "))
}

/// Spells the fields that a comment mentions as JSON does: `pageToken` for `page_token`.
pub(super) fn with_json_names(text: &str) -> String {
    // Every second part is between backticks.
    let mut parts: Vec<String> = text.split('`').map(String::from).collect();
    for code in parts.iter_mut().skip(1).step_by(2) {
        let field = POOL.all_messages().find_map(|message| message.get_field_by_name(code));
        if let Some(field) = field {
            *code = field.json_name().to_owned();
        }
    }

    parts.join("`")
}
