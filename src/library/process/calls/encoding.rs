//! Tests that the encoding of calls and results changes only together with [`VERSION`].
//!
//! The shape of each type is read from its `Deserialize` implementation, so a new variant or field
//! shows without a sample. A [`Probe`] follows one path into a type and stops at its end. It never
//! has to build the value there, which many of these types would validate. The syntax inside a
//! string or a byte string is not covered.

use std::any::type_name;
use std::collections::BTreeMap;
use std::path::Path;
use std::{env, fs, iter};

use serde::de::{
    self, DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, IntoDeserializer, MapAccess,
    SeqAccess, VariantAccess, Visitor,
};

use super::{Call, Reply, VERSION};
use crate::process::network::NetworkReply;
use crate::process::response::Response;

const GOLDEN: &str = "tests/golden/calls.txt";

#[test]
fn the_encoding_changes_only_with_the_version() {
    let mut schema = Schema::default();
    schema.describe::<Call>(&[]);
    schema.describe::<Reply>(&[]);
    schema.describe::<NetworkReply>(&[]);
    schema.describe::<Response>(&[]);
    let header = format!("version {VERSION}\n");
    let current = format!("{header}{}", schema.into_text());

    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(GOLDEN);
    let mut recorded = fs::read_to_string(&path).unwrap().replace('\r', "");
    // The record of a version is never rewritten.
    if !recorded.starts_with(&header) && env::var("CONSILIENCE_GOLDEN").as_deref() == Ok("write") {
        fs::write(&path, &current).unwrap();
        recorded.clone_from(&current);
    }

    let difference = iter::zip(recorded.lines(), current.lines()).find(|(old, new)| old != new);
    assert!(
        recorded == current,
        "the calls differ from {GOLDEN}, first in {difference:?}: raise `calls::VERSION`, and run \
         this test with CONSILIENCE_GOLDEN=write"
    );
}

/// The definitions of the named types that have been reached, by their names in Rust.
#[derive(Default)]
struct Schema(BTreeMap<&'static str, String>);

impl Schema {
    /// Returns the shape at the end of `path` in `T`, and defines the named types in that shape.
    fn describe<T: DeserializeOwned>(&mut self, path: &[usize]) -> String {
        let shape = match T::deserialize(Probe(Some(path))) {
            Err(Stop::Reached(shape)) => shape,
            other => panic!(
                "cannot follow {path:?} in {}: {:?}",
                type_name::<T>(),
                other.err()
            ),
        };
        if let Some(id) = shape.id {
            if self.0.contains_key(id) {
                return shape.name.into();
            }
            // A recursive type finds this entry.
            self.0.insert(id, String::new());
        }

        let mut parts = Vec::new();
        for (index, &label) in shape.parts.iter().enumerate() {
            let part = self.describe::<T>(&[path, &[index]].concat());
            parts.push(match label {
                "" => part,
                label => format!("{label}: {part}"),
            });
        }

        match shape.id {
            Some(id) => {
                let definition = format!("\n{}\n    {}\n", shape.name, parts.join("\n    "));
                self.0.insert(id, definition);
                shape.name.into()
            }
            None if parts.is_empty() => shape.name.into(),
            None => format!("{}({})", shape.name, parts.join(", ")),
        }
    }

    /// Lists the definitions in an order that does not depend on their modules.
    fn into_text(self) -> String {
        let mut definitions = Vec::from_iter(self.0.into_values());
        definitions.sort();
        definitions.concat()
    }
}

/// One level of a type.
#[derive(Debug)]
struct Shape {
    name: &'static str,
    /// Tells apart the structs and enums, which are defined once. `None` for other types.
    id: Option<&'static str>,
    /// The name of each field or variant. Elements have empty names.
    parts: Vec<&'static str>,
}

#[derive(Debug, thiserror::Error)]
enum Stop {
    #[error("reached {0:?}")]
    Reached(Shape),
    #[error("a value on the way was rejected: {0}")]
    Rejected(String),
}

impl de::Error for Stop {
    fn custom<T: std::fmt::Display>(message: T) -> Self {
        Self::Rejected(message.to_string())
    }
}

/// A deserializer that follows a path, which has the index of one part on each level. Without a
/// path, it yields a minimal value, to get past the parts before the one on the path.
#[derive(Clone, Copy)]
struct Probe<'a>(Option<&'a [usize]>);

impl Probe<'_> {
    /// Reports this shape if the path ends here.
    fn enter(
        self,
        name: &'static str,
        id: Option<&'static str>,
        parts: &[&'static str],
    ) -> Result<(), Stop> {
        let parts = parts.to_vec();
        match self.0 {
            Some([]) => Err(Stop::Reached(Shape { name, id, parts })),
            _ => Ok(()),
        }
    }

    fn part(self, index: usize) -> Self {
        match self.0 {
            Some([first, rest @ ..]) if *first == index => Self(Some(rest)),
            _ => Self(None),
        }
    }
}

/// The first `count` parts of a type.
struct Parts<'a> {
    probe: Probe<'a>,
    next: usize,
    count: usize,
}

impl<'a> Parts<'a> {
    fn new(probe: Probe<'a>, count: usize) -> Self {
        Self {
            probe,
            next: 0,
            count,
        }
    }

    /// The parts of a collection, which is empty unless the path leads into it.
    fn of_collection(probe: Probe<'a>, count: usize) -> Self {
        Self::new(probe, if probe.0.is_some() { count } else { 0 })
    }
}

impl<'de> SeqAccess<'de> for Parts<'_> {
    type Error = Stop;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Stop> {
        if self.next == self.count {
            return Ok(None);
        }
        self.next += 1;
        seed.deserialize(self.probe.part(self.next - 1)).map(Some)
    }
}

impl<'de> MapAccess<'de> for Parts<'_> {
    type Error = Stop;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Stop> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Stop> {
        Ok(self.next_element_seed(seed)?.expect("a key has a value"))
    }
}

/// The name of a variant, and the probe for its content.
struct Variant<'a>(&'static str, Probe<'a>);

impl<'de, 'a> EnumAccess<'de> for Variant<'a> {
    type Error = Stop;
    type Variant = Probe<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Probe<'a>), Stop> {
        let name = IntoDeserializer::<Stop>::into_deserializer(self.0);
        Ok((seed.deserialize(name)?, self.1))
    }
}

impl<'de> VariantAccess<'de> for Probe<'_> {
    type Error = Stop;

    fn unit_variant(self) -> Result<(), Stop> {
        self.enter("-", None, &[])
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Stop> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Stop> {
        self.deserialize_tuple(count, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.enter("", None, fields)?;
        visitor.visit_seq(Parts::new(self, fields.len()))
    }
}

/// Implements the methods for types without parts, from rows of `method "name" visit(value)`.
macro_rules! scalars {
    ($($method:ident $name:literal $visit:ident($($value:expr)?);)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
            self.enter($name, None, &[])?;
            visitor.$visit($($value)?)
        }
    )*};
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Stop;

    // "{}" is a valid name, filter and metadata object, and 16 bytes are a digest or an embedding.
    scalars! {
        deserialize_any "any" visit_bool(true);
        deserialize_ignored_any "ignored" visit_unit();
        deserialize_unit "nil" visit_unit();
        deserialize_bool "bool" visit_bool(true);
        deserialize_i8 "i8" visit_i8(1);
        deserialize_i16 "i16" visit_i16(1);
        deserialize_i32 "i32" visit_i32(1);
        deserialize_i64 "i64" visit_i64(1);
        deserialize_i128 "i128" visit_i128(1);
        deserialize_u8 "u8" visit_u8(1);
        deserialize_u16 "u16" visit_u16(1);
        deserialize_u32 "u32" visit_u32(1);
        deserialize_u64 "u64" visit_u64(1);
        deserialize_u128 "u128" visit_u128(1);
        deserialize_f32 "f32" visit_f32(1.0);
        deserialize_f64 "f64" visit_f64(1.0);
        deserialize_char "char" visit_char('a');
        deserialize_str "str" visit_str("{}");
        deserialize_string "str" visit_str("{}");
        deserialize_identifier "identifier" visit_u64(0);
        deserialize_bytes "bytes" visit_bytes(&[1; 16]);
        deserialize_byte_buf "bytes" visit_bytes(&[1; 16]);
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        self.enter("option", None, &[""])?;
        match self.0 {
            Some(_) => visitor.visit_some(self.part(0)),
            None => visitor.visit_none(),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        self.enter("list", None, &[""])?;
        visitor.visit_seq(Parts::of_collection(self, 1))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        self.enter("map", None, &["", ""])?;
        visitor.visit_map(Parts::of_collection(self, 2))
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.enter("", None, &vec![""; count])?;
        visitor.visit_seq(Parts::new(self, count))
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.deserialize_tuple(0, visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.deserialize_tuple(count, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.enter(name, Some(type_name::<V::Value>()), fields)?;
        visitor.visit_seq(Parts::new(self, fields.len()))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.enter(name, Some(type_name::<V::Value>()), variants)?;
        let index = self.0.map_or(0, |path| path[0]);
        visitor.visit_enum(Variant(variants[index], self.part(index)))
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}
