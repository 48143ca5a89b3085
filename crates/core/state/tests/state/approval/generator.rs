//! Makes random commands from their `Deserialize` implementation, so a new kind of command or modifier needs no code
//! here. Ids and names come from those of the test's cluster, so that many commands are valid.

use serde::de::{
    self, DeserializeOwned, DeserializeSeed, IntoDeserializer, Visitor,
    value::{Error, SeqDeserializer},
};
use types::ValueId;

use crate::fixture::{dek, id, sealed};

const ATTEMPTS: usize = 200;

pub(super) struct Generator {
    random: u64,
    pub(super) now: u64,
    /// The revisions of rollouts and changes.
    pub(super) revisions: Vec<u64>,
    /// The variant of the outermost enum.
    variant: Option<u32>,
    owner: &'static str,
    field: &'static str,
    newtype: &'static str,
}

impl Generator {
    pub(super) fn new(seed: u64, now: u64, revisions: Vec<u64>) -> Self {
        Self { random: seed, now, revisions, variant: None, owner: "", field: "", newtype: "" }
    }

    /// SplitMix64.
    fn next(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub(super) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.next() as usize % choices.len()]
    }

    pub(super) fn make_bytes<const N: usize>(&mut self) -> [u8; N] {
        std::array::from_fn(|_| self.next() as u8)
    }

    /// Returns `None` if no attempt has given a valid value, as for a variant that does not exist.
    pub(super) fn make<T: DeserializeOwned>(&mut self, variant: Option<u32>) -> Option<T> {
        (0..ATTEMPTS).find_map(|_| {
            self.variant = variant;
            T::deserialize(&mut *self).ok()
        })
    }

    fn make_id(&mut self) -> [u8; 16] {
        let names: &[&str] = match std::mem::take(&mut self.newtype) {
            "AccountId" => &["acme"],
            "StoreId" => &["shop", "shop", "shop", "shared", "stage", "spare", ""],
            "SecretId" if self.owner == "NewSecret" => &[""],
            "SecretId" => &["DB", "DB", "KEY", "GONE", "SMTP", "TEST"],
            "TokenId" if self.field == "replaces" || self.owner.starts_with("Revoke") => {
                &["shop-token", "ana", "reader"]
            }
            _ => &[""],
        };
        match self.pick(names) {
            "" => self.make_bytes(),
            name => id(name),
        }
    }

    fn make_text(&mut self) -> &'static str {
        let names: &[&str] = match (self.owner, self.field) {
            ("ConsumerRef", _) => &["shop", "shop", "api", "stage", "other"],
            ("MemberRef", _) => &["ana", "reader", "admin", "newcomer"],
            ("RuleRef", _) | (_, "issuer") => &["ci"],
            (_, "domain" | "domains") => &["prod", "global", "staging"],
            (_, "environment") | ("EnvironmentRef" | "EnvironmentChange" | "SetEnvironment", _) => &["prod", "staging"],
            (_, "claims") => &["sub", "job"],
            _ => &["DB", "SMTP", "FRESH", "NODE_OPTIONS", "prod", "shop"],
        };
        self.pick(names)
    }

    fn make_number(&mut self) -> u64 {
        let hour = 3_600_000;
        match std::mem::take(&mut self.newtype) {
            "UnixMillis" => self.now + self.pick(&[hour, 1000 * hour]),
            "Revision" => self.pick(&self.revisions.clone()),
            "Generation" | "KekEpoch" => 1,
            _ if self.field.ends_with("_ms") => self.pick(&[60_000, hour]),
            _ => self.pick(&[0, 1, 1, 2, 2, 3]),
        }
    }
}

/// The elements of a list or a map, or the fields of a struct.
struct Parts<'a> {
    generator: &'a mut Generator,
    owner: &'static str,
    fields: std::vec::IntoIter<&'static str>,
}

impl<'a> Parts<'a> {
    fn repeat(generator: &'a mut Generator, count: usize) -> Self {
        Self { owner: generator.owner, fields: vec![generator.field; count].into_iter(), generator }
    }
}

impl<'de> de::SeqAccess<'de> for Parts<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        let Some(field) = self.fields.next() else { return Ok(None) };
        (self.generator.owner, self.generator.field) = (self.owner, field);
        seed.deserialize(&mut *self.generator).map(Some)
    }
}

impl<'de> de::MapAccess<'de> for Parts<'_> {
    type Error = Error;

    fn next_key_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(&mut *self.generator)
    }
}

macro_rules! numbers {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.visit_u64(self.make_number())
        }
    )*};
}

impl<'de> de::Deserializer<'de> for &mut Generator {
    type Error = Error;

    serde::forward_to_deserialize_any!(i8 i16 i128 u128 f32 f64 char unit unit_struct identifier ignored_any);
    numbers!(deserialize_u16 deserialize_u32 deserialize_u64 deserialize_i32 deserialize_i64);

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.pick(&[true, false]))
    }

    fn deserialize_u8<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u8(if self.owner == "ConsumerRef" { 0 } else { self.pick(&[0, 1, 50, 100]) })
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.make_text())
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bytes(sealed(ValueId::from_bytes(self.make_bytes()), dek(""), 8).sealed.as_bytes())
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let is_some = self.owner != "MemberRef" && self.pick(&[true, false, false]);
        if is_some { visitor.visit_some(self) } else { visitor.visit_none() }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value, Error> {
        self.newtype = name;
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let count = self.pick(&[0, 0, 1, 1, 1, 2]);
        visitor.visit_seq(Parts::repeat(self, count))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let count = self.pick(&[0, 1]);
        visitor.visit_map(Parts::repeat(self, count))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        match length {
            16 => visitor.visit_seq(SeqDeserializer::new(self.make_id().into_iter())),
            32 => visitor.visit_seq(SeqDeserializer::new(self.make_bytes::<32>().into_iter())),
            _ => visitor.visit_seq(Parts::repeat(self, length)),
        }
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        owner: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(Parts { generator: self, owner, fields: Vec::from(fields).into_iter() })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let random = (self.next() % variants.len() as u64) as u32;
        let index = self.variant.take().unwrap_or(random);
        self.owner = variants.get(index as usize).ok_or_else(|| de::Error::custom("no such variant"))?;
        visitor.visit_enum(self)
    }
}

impl<'de> de::EnumAccess<'de> for &mut Generator {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<(T::Value, Self), Error> {
        Ok((seed.deserialize(self.owner.into_deserializer())?, self))
    }
}

impl<'de> de::VariantAccess<'de> for &mut Generator {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        de::Deserializer::deserialize_tuple(self, length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: &'static [&'static str], visitor: V) -> Result<V::Value, Error> {
        let owner = self.owner;
        de::Deserializer::deserialize_struct(self, owner, fields, visitor)
    }
}
