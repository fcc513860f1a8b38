//! The macro that defines metadata records: their fields, first versions and tags.

/// Defines a record, or a structure inside a record, and implements [`super::field::Body`] for it.
///
/// Fields are listed in wire order. `[since N]` gives the first version that has the field. Older
/// versions omit it and decode it as the type's default. Tagged fields follow, written as `tag
/// [since N] => name: type = default`. A tagged field that equals its default is not encoded, and
/// unknown tags are skipped.
macro_rules! record {
    (
        $(#[$doc:meta])*
        pub struct $name:ident {
            $( $(#[$field_doc:meta])* $field:ident : $ty:ty $([since $since:literal])?, )*
        }
        $( tags {
            $( $(#[$tag_doc:meta])* $tag:literal $([since $tag_since:literal])? =>
                $tagged:ident : $tag_ty:ty = $default:expr, )*
        } )?
    ) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq)]
        pub struct $name {
            $( $(#[$field_doc])* pub $field: $ty, )*
            $($( $(#[$tag_doc])* pub $tagged: $tag_ty, )*)?
        }

        impl $crate::record::field::Body for $name {
            fn put_body(&self, writer: &mut millrace_wire::Writer, version: u32) {
                // A record without fields would leave this parameter unused.
                let _ = version;
                $(
                    let since: u32 = 0 $(+ $since)?;
                    if (since..).contains(&version) {
                        $crate::record::field::Field::put(&self.$field, writer);
                    }
                )*
                #[allow(unused_mut, reason = "a record without tagged fields never pushes")]
                let mut tagged: Vec<(u32, Vec<u8>)> = Vec::new();
                $($(
                    let since: u32 = 0 $(+ $tag_since)?;
                    if (since..).contains(&version) && self.$tagged != $default {
                        let mut value = millrace_wire::Writer::new();
                        $crate::record::field::Field::put(&self.$tagged, &mut value);
                        tagged.push(($tag, value.into_vec()));
                    }
                )*)?
                $crate::record::field::put_tagged(&tagged, writer);
            }

            fn take_body(
                reader: &mut millrace_wire::Reader<'_>,
                version: u32,
            ) -> Result<Self, millrace_wire::WireError> {
                // A record without untagged fields would leave this parameter unused.
                let _ = version;
                $(
                    let since: u32 = 0 $(+ $since)?;
                    let $field = if (since..).contains(&version) {
                        <$ty as $crate::record::field::Field>::take(reader)?
                    } else {
                        Default::default()
                    };
                )*
                $($( let mut $tagged: $tag_ty = $default; )*)?
                reader.tagged_fields(|tag, value| {
                    let _ = (tag, &value);
                    $($(
                        if tag == $tag {
                            $tagged = $crate::record::field::Field::take(value)?;
                        }
                    )*)?
                    Ok(())
                })?;
                Ok(Self { $($field,)* $($($tagged,)*)? })
            }
        }
    };
}

pub(super) use record;
