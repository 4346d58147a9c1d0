//! Machine-readable error and status codes, each with named fields.
//!
//! Disco's errors and warnings are enums, which the macro `coded!` declares. Their messages may be
//! reworded in any release, so programs get a stable code and named values instead, as a
//! [`CodeWithFields`]. A receiver skips the codes and fields that it does not know, so a later
//! release can add both.

use alloc::{string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// The code of whatever has no code of its own, because an earlier release has reported it.
pub const OTHER: &str = "other";

/// The codes of an enum, each with the names of its fields.
pub type Codes = &'static [(&'static str, &'static [&'static str])];

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CodeWithFields {
    #[n(0)]
    pub code: String,
    #[n(1)]
    pub fields: Vec<(String, FieldValue)>,
}

impl CodeWithFields {
    pub fn new(code: &str) -> CodeWithFields {
        CodeWithFields { code: code.into(), fields: Vec::new() }
    }

    /// Adds a field.
    pub fn with(mut self, name: &str, field: &dyn Field) -> CodeWithFields {
        self.fields.push((name.into(), field.value()));
        self
    }

    /// Returns the value of a field. A missing field counts as [`FieldValue::Unknown`].
    pub fn field(&self, name: &str) -> &FieldValue {
        self.fields
            .iter()
            .find(|(known, _)| known == name)
            .map_or(&FieldValue::Unknown, |(_, value)| value)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum FieldValue {
    #[n(0)]
    Unknown,
    #[n(1)]
    Text(#[n(0)] String),
    #[n(2)]
    Number(#[n(0)] i64),
    #[n(3)]
    Flag(#[n(0)] bool),
    #[n(4)]
    Texts(#[n(0)] Vec<String>),
}

/// A type that a field may have.
pub trait Field {
    fn value(&self) -> FieldValue;

    /// Converts the dynamically typed value of a field back to this type. Returns `None` if the
    /// value has another type, such as a text where a number is expected.
    fn read(value: &FieldValue) -> Option<Self>
    where
        Self: Sized;
}

macro_rules! fields {
    ($($type:ty: $variant:ident),*) => {$(
        impl Field for $type {
            fn value(&self) -> FieldValue {
                FieldValue::$variant(Clone::clone(self))
            }

            fn read(value: &FieldValue) -> Option<Self> {
                if let FieldValue::$variant(inner) = value { Some(Clone::clone(inner)) } else { None }
            }
        }
    )*};
}
fields!(String: Text, i64: Number, bool: Flag, Vec<String>: Texts);

/// Implements `Field` for integer types. A value that is too large for an `i64` becomes `i64::MAX`.
macro_rules! numbers {
    ($($type:ty),*) => {$(
        impl Field for $type {
            fn value(&self) -> FieldValue {
                FieldValue::Number(i64::try_from(*self).unwrap_or(i64::MAX))
            }

            fn read(value: &FieldValue) -> Option<Self> {
                i64::read(value)?.try_into().ok()
            }
        }
    )*};
}
numbers!(u16, u32, u64, usize, i32);

impl<T: Field> Field for Option<T> {
    fn value(&self) -> FieldValue {
        self.as_ref().map_or(FieldValue::Unknown, T::value)
    }

    fn read(value: &FieldValue) -> Option<Self> {
        if *value == FieldValue::Unknown { Some(None) } else { T::read(value).map(Some) }
    }
}

/// Declares an enum whose variants have the form `Variant = "code" { field: Type }`. Released codes
/// and names of fields must not change.
///
/// If each variant is followed by `=> sentence`, the macro also implements `Display`. The sentence
/// is a format string, or a block that returns a `String`. Both can use the fields by their names.
///
/// `scripts/references` makes `docs/reference/codes.md` from the doc comments of the variants, so
/// write those comments for users. Give links as paths from the top of the repository.
macro_rules! coded {
    (
        $(#[$attribute:meta])*
        pub enum $name:ident {
            $($(#[$of_variant:meta])* $variant:ident = $code:literal $({ $($(#[$of_field:meta])* $field:ident: $type:ty),* })?,)*
        }
    ) => {
        $(#[$attribute])*
        pub enum $name {
            $($(#[$of_variant])* $variant $({ $($(#[$of_field])* $field: $type),* })?,)*
        }

        impl $name {
            pub const CODES: $crate::base::codes::Codes = &[$(($code, &[$($(stringify!($field)),*)?])),*];

            pub fn coded(&self) -> $crate::base::codes::CodeWithFields {
                match self {
                    $($name::$variant $({ $($field),* })? => $crate::base::codes::CodeWithFields::new($code)$($(.with(stringify!($field), $field))*)?,)*
                }
            }

            /// The reverse of `coded`. `None`: this build does not know the code, or a field is
            /// missing.
            pub fn read(coded: &$crate::base::codes::CodeWithFields) -> Option<$name> {
                Some(match coded.code.as_str() {
                    $($code => $name::$variant $({ $($field: $crate::base::codes::Field::read(coded.field(stringify!($field)))?),* })?,)*
                    _ => return None,
                })
            }
        }
    };

    // The form with sentences.
    (
        $(#[$attribute:meta])*
        pub enum $name:ident {
            $($(#[$of_variant:meta])* $variant:ident = $code:literal $({ $($field:ident: $type:ty),* })? => $sentence:tt,)*
        }
    ) => {
        $crate::base::codes::coded! {
            $(#[$attribute])*
            pub enum $name {
                $($(#[$of_variant])* $variant = $code $({ $($field: $type),* })?,)*
            }
        }

        impl core::fmt::Display for $name {
            #[allow(unused_variables, reason = "a sentence need not show every field")]
            fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
                match self {
                    $($name::$variant $({ $($field),* })? => $crate::base::codes::coded!(@write f, $sentence),)*
                }
            }
        }
    };
    (@write $f:ident, $format:literal) => {
        write!($f, $format)
    };
    (@write $f:ident, $block:block) => {{
        let sentence: alloc::string::String = $block;
        $f.write_str(&sentence)
    }};
}
pub(crate) use coded;

/// Declares an enum whose variants travel as words, in the form `Variant = "word"`. Released words
/// must not change.
#[macro_export]
macro_rules! worded {
    (
        $(#[$attribute:meta])*
        pub enum $name:ident { $($(#[$of_variant:meta])* $variant:ident = $word:literal,)* }
    ) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name {
            $($(#[$of_variant])* $variant,)*
        }

        impl $name {
            pub const ALL: &[$name] = &[$($name::$variant),*];

            pub fn as_str(self) -> &'static str {
                match self {
                    $($name::$variant => $word,)*
                }
            }

            /// The reverse of `as_str`. `None`: this build does not know the word.
            pub fn parse(word: &str) -> Option<$name> {
                $name::ALL.iter().copied().find(|known| known.as_str() == word)
            }
        }
    };
}

#[cfg(test)]
mod tests {
    #![allow(unreachable_pub, reason = "the macro makes public items")]

    use super::*;

    coded! {
        #[derive(Debug, PartialEq)]
        pub enum Sample {
            Plain = "plain",
            Full = "full" { name: String, max: u32, why: Option<String> },
        }
    }

    #[test]
    fn a_reader_skips_what_a_later_release_has_added() {
        let full = Sample::Full { name: "web".into(), max: 3, why: None };
        assert_eq!(Sample::CODES[1], ("full", ["name", "max", "why"].as_slice()));
        assert_eq!(Sample::read(&full.coded().with("later", &true)), Some(full));
        assert_eq!(Sample::read(&Sample::Plain.coded()), Some(Sample::Plain));
        assert_eq!(Sample::read(&CodeWithFields::new("later")), None);
        assert_eq!(Sample::read(&CodeWithFields::new("full")), None, "its fields are missing");
    }
}
