//! The envelopes in which clusters send each other commands and answers: JSON, with names in snake case.

use crate::UnitError;
use crate::message::{Action, ForwardAction, ForwardAnswer, Output};
use cairn_env::Buf;
use cairn_env::block::{BlockError, BlockOp, BlockResult};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// From a front end or a primary to a bridge. It is sent with a number, which its answer repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "Value", try_from = "Value")]
pub enum Ask {
    /// A command, and whether it is FUA.
    Run(ForwardAction, bool),
    /// Flushes and closes the volume.
    Detach,
    /// On the link of a mirror. That of an export has only heartbeats.
    Mirror(Control),
}

/// What a primary tells its secondary besides writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Control {
    /// A sign of life.
    Heartbeat,
    /// The secondary has every acknowledged write.
    Round { round: u64, has_witness: bool },
    /// The payload has the primary's checksums of this range. The answer marks the extents that differ as data.
    Compare { offset: u64, len: u32 },
}

/// A message that a bridge sends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Tell {
    /// The answer to the [`Ask`] with this number.
    Answer(u64, Outcome),
    /// The volume is about to move: detach, and look for it again.
    Recall,
    /// The new size in bytes.
    Resized(u64),
}

/// An answer. TLS stands in for its checksum.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "Value", try_from = "Value")]
pub struct Outcome(pub ForwardAnswer);

impl Ask {
    /// The message and its payload.
    pub fn of(op: BlockOp) -> (Self, Vec<Buf>) {
        use BlockOp::{CompareAndWrite, Write, WriteZeroes};
        let fua =
            matches!(op, Write { fua: true, .. } | WriteZeroes { fua: true, .. } | CompareAndWrite { fua: true, .. });
        let (action, payload) = Action::Block(op).encode();
        (Self::Run(action, fua), payload)
    }

    /// The operation; none for any other message, or if it moves more than `size_max` bytes.
    pub fn into_op(self, payload: Buf, size_max: usize) -> Option<BlockOp> {
        let Self::Run(action, fua) = self else { return None };
        if let Action::Block(op) = Action::decode(action, payload, fua, size_max)? { Some(op) } else { None }
    }
}

impl Outcome {
    /// The message and its payload.
    pub fn of(result: BlockResult) -> (Self, Vec<Buf>) {
        let (answer, payload) = ForwardAnswer::encode(result.map(Output::Block).map_err(Into::into));
        (Self(answer), payload)
    }

    /// The outcome of `ask`.
    ///
    /// # Errors
    /// As [`ForwardAnswer::decode`].
    pub fn into_result(self, ask: Ask, payload: Buf) -> BlockResult {
        let asked = match ask {
            Ask::Run(action, _) => action,
            Ask::Mirror(Control::Compare { offset, len }) => ForwardAction::Extents { offset, len: len.into() },
            _ => ForwardAction::Flush,
        };
        match self.0.decode(asked, payload) {
            Ok(Output::Block(reply)) => Ok(reply),
            Err(UnitError::Block(error)) => Err(error),
            _ => Err(BlockError::Other("the other cluster gave an answer that does not fit".to_owned())),
        }
    }
}

fn snake_case(name: &str) -> String {
    let words = name.chars().flat_map(|c| c.is_ascii_uppercase().then_some('_').into_iter().chain([c]));
    words.skip(1).collect::<String>().to_ascii_lowercase()
}

fn camel_case(name: &str) -> String {
    let word = |word: &str| {
        word.char_indices().map(|(at, c)| if at == 0 { c.to_ascii_uppercase() } else { c }).collect::<String>()
    };
    name.split('_').map(word).collect()
}

/// Changes the name of a variant.
fn renamed(variant: Value, rename: fn(&str) -> String) -> Value {
    match variant {
        Value::String(name) => rename(&name).into(),
        Value::Object(map) => map.into_iter().map(|(name, fields)| (rename(&name), fields)).collect(),
        other => other,
    }
}

fn fields(variant: &mut Value) -> Option<&mut serde_json::Map<String, Value>> {
    variant.as_object_mut()?.values_mut().next()?.as_object_mut()
}

impl From<Ask> for Value {
    fn from(ask: Ask) -> Self {
        use ForwardAction::{CompareAndWrite, Write, WriteZeroes};
        let (action, fua) = match ask {
            Ask::Run(action, fua) => (action, fua),
            Ask::Detach => return "detach".into(),
            Ask::Mirror(control) => return json!({ "mirror": control }),
        };
        let mut value = renamed(json!(action), snake_case);
        if let (Write { .. } | WriteZeroes { .. } | CompareAndWrite { .. }, Some(fields)) = (action, fields(&mut value))
        {
            fields.insert("fua".to_owned(), fua.into());
        }
        value
    }
}

impl TryFrom<Value> for Ask {
    type Error = serde_json::Error;

    fn try_from(mut value: Value) -> serde_json::Result<Self> {
        if let Some(control) = value.get("mirror") {
            return Control::deserialize(control).map(Self::Mirror);
        }
        let fua = fields(&mut value).is_some_and(|fields| fields.get("fua") == Some(&Value::Bool(true)));
        if value == "detach" {
            Ok(Self::Detach)
        } else {
            Ok(Self::Run(serde_json::from_value(renamed(value, camel_case))?, fua))
        }
    }
}

impl From<Outcome> for Value {
    fn from(Outcome(answer): Outcome) -> Self {
        let mut value = match answer {
            ForwardAnswer::Data(_) => "Data".into(),
            ForwardAnswer::Failed(error) => json!(error),
            other => json!(other),
        };
        // It names the servers of this cluster.
        fields(&mut value).map(|fields| fields.remove("detail"));
        renamed(value, snake_case)
    }
}

impl TryFrom<Value> for Outcome {
    type Error = serde_json::Error;

    fn try_from(value: Value) -> serde_json::Result<Self> {
        let mut value = renamed(value, camel_case);
        fields(&mut value).map(|fields| fields.insert("detail".to_owned(), "in the other cluster".into()));
        Ok(Self(match value {
            _ if value == "Data" => ForwardAnswer::Data(0),
            _ if value == "Done" || value.get("Extents").is_some() => serde_json::from_value(value)?,
            _ => ForwardAnswer::Failed(serde_json::from_value(value)?),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip<T: Serialize + serde::de::DeserializeOwned>(samples: &str) -> Vec<T> {
        let values: Vec<Value> = serde_json::from_str(samples).unwrap();
        let parsed: Vec<T> = serde_json::from_str(samples).unwrap();
        assert_eq!(json!(parsed), json!(values));
        parsed
    }

    #[test]
    fn the_messages_of_release_0_2_are_read_and_written_unchanged() {
        let asks: Vec<Ask> = round_trip(
            r#"[{"read":{"offset":1,"len":2}}, {"write":{"offset":1,"fua":true}}, "flush", "detach",
                {"discard":{"offset":1,"len":2}}, {"write_zeroes":{"offset":1,"len":2,"fua":false}},
                {"compare_and_write":{"offset":1,"fua":true}}, {"extents":{"offset":1,"len":2}},
                {"mirror":"heartbeat"}, {"mirror":{"round":{"round":3,"has_witness":true}}}]"#,
        );
        assert_eq!(asks[1], Ask::Run(ForwardAction::Write { offset: 1 }, true));
        let outcomes: Vec<Outcome> = round_trip(
            r#"["done", "data", {"extents":[[1,2,true]]}, {"out_of_range":{"offset":1,"len":2,"size":3}}, "read_only",
                "no_space", "lost_writes", {"miscompare":{"offset":1}}, {"damaged":{"offset":1}}, {"other":"Why_not"}]"#,
        );
        assert_eq!(outcomes[6].clone().into_result(Ask::Detach, Buf::default()).err(), Some(BlockError::LostWrites));
        round_trip::<Tell>(r#"[{"answer":[7,"done"]}, "recall", {"resized":4096}]"#);
    }
}
