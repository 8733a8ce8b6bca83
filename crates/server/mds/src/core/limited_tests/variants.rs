//! Makes one value of each variant of an enum, and of the enums within it. So a new variant is tested unasked.

use serde::de::value::Error;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, IntoDeserializer, Visitor};

/// Further enums of one value keep their first variant.
const CHOICES_MAX: usize = 4;

/// Each value comes with the names of its variants. `numbers` are by the name of a newtype or a field, and others are
/// one. Each option is present, each list has one element, and each text is `text`.
pub fn all<T: DeserializeOwned>(numbers: &[(&str, u64)], text: &str) -> Vec<(String, T)> {
    let mut maker = Maker { numbers, text, choices: Vec::new(), names: Vec::new(), place: "" };
    let mut all = Vec::new();
    loop {
        let value = T::deserialize(&mut maker).unwrap_or_else(|error| panic!("{:?}: {error}", maker.names));
        all.push((std::mem::take(&mut maker.names).join("::"), value));
        maker.choices.truncate(CHOICES_MAX);
        while maker.choices.pop_if(|(index, count)| *index + 1 == *count).is_some() {}
        let Some((index, _)) = maker.choices.last_mut() else { return all };
        *index += 1;
    }
}

struct Maker<'a> {
    numbers: &'a [(&'a str, u64)],
    text: &'a str,
    /// The chosen variant of each enum, and how many it has.
    choices: Vec<(usize, usize)>,
    names: Vec<&'static str>,
    /// The innermost newtype or field.
    place: &'static str,
}

struct Elements<'a, 'b>(&'a mut Maker<'b>, std::vec::IntoIter<&'static str>);

impl<'de> de::SeqAccess<'de> for Elements<'_, '_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        let Some(field) = self.1.next() else { return Ok(None) };
        self.0.place = field;
        seed.deserialize(&mut *self.0).map(Some)
    }
}

type Names = &'static [&'static str];

impl<'de> Deserializer<'de> for &mut Maker<'_> {
    type Error = Error;

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char bytes byte_buf unit unit_struct tuple_struct identifier ignored_any
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u64(self.numbers.iter().find(|(name, _)| *name == self.place).map_or(1, |(_, number)| *number))
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(true)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.text)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.text)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value, Error> {
        self.place = name;
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(1, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Elements(self, vec![""; count].into_iter()))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(de::value::MapDeserializer::new(std::iter::empty::<((), ())>()))
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, fields: Names, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Elements(self, Vec::from(fields).into_iter()))
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, variants: Names, visitor: V) -> Result<V::Value, Error> {
        if self.names.len() == self.choices.len() {
            self.choices.push((0, variants.len()));
        }
        self.names.push(variants[self.choices[self.names.len()].0]);
        visitor.visit_enum(self)
    }
}

impl<'de> de::EnumAccess<'de> for &mut Maker<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        let name = *self.names.last().expect("one was chosen");
        Ok((seed.deserialize(IntoDeserializer::<Error>::into_deserializer(name))?, self))
    }
}

impl<'de> de::VariantAccess<'de> for &mut Maker<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(count, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_struct("", fields, visitor)
    }
}
