//! Metric families as data, their text format and their catalogue.

use cairn_metrics::{BOUNDS_US, BUCKETS};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use std::fmt::{self, Write};

/// The value of a sample.
#[derive(Debug)]
pub enum Value {
    /// Of a gauge or a counter.
    Number(f64),
    /// The sum in seconds, and the buckets.
    Histogram(f64, Box<[u64; BUCKETS]>),
}

/// The samples of one metric.
#[derive(Debug)]
pub struct Family {
    name: String,
    kind: MetricType,
    help: String,
    labels: Vec<&'static str>,
    samples: Vec<(Vec<String>, Value)>,
}

impl Family {
    /// Adds a sample with one value for each label.
    pub fn push(&mut self, labels: Vec<String>, value: Value) {
        assert_eq!(labels.len(), self.labels.len(), "labels of {}", self.name);
        self.samples.push((labels, value));
    }

    pub fn set(&mut self, labels: Vec<String>, value: f64) {
        self.push(labels, Value::Number(value));
    }
}

/// A metric as the catalogue lists it.
#[derive(Debug, serde::Serialize)]
pub struct MetricInfo {
    pub name: String,
    /// `gauge`, `counter` or `histogram`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The names of its labels.
    pub labels: Vec<&'static str>,
    pub help: String,
}

/// The families of one scrape.
#[derive(Debug, Default)]
pub struct Families(Vec<Family>);

impl Families {
    /// Adds a family. `name` has no prefix, and that of a counter no suffix.
    pub fn add(&mut self, kind: MetricType, name: &str, labels: &[&'static str], help: &str) -> &mut Family {
        let name = format!("cairn_{name}");
        let help = help.to_owned();
        self.0.push(Family { name, kind, help, labels: labels.to_vec(), samples: Vec::new() });
        self.0.last_mut().expect("just added")
    }

    pub fn gauge(&mut self, name: &str, labels: &[&'static str], help: &str) -> &mut Family {
        self.add(MetricType::Gauge, name, labels, help)
    }

    pub fn counter(&mut self, name: &str, labels: &[&'static str], help: &str) -> &mut Family {
        self.add(MetricType::Counter, name, labels, help)
    }

    /// The Prometheus text format, version 0.0.4.
    pub fn into_text(self) -> String {
        let mut registry = Registry::default();
        let mut text = String::new();
        registry.register_collector(Box::new(self));
        prometheus_text::encode(&mut text, &registry).expect("a string takes any text");
        text
    }

    /// The metrics, without their samples.
    pub fn describe(&self) -> Vec<MetricInfo> {
        let describe = |Family { name, kind, help, labels, .. }: &Family| {
            let suffix = if matches!(kind, MetricType::Counter) { "_total" } else { "" };
            let name = format!("{name}{suffix}");
            let kind = kind.as_str().to_owned();
            MetricInfo { name, kind, labels: labels.clone(), help: help.clone() }
        };
        self.0.iter().map(describe).collect()
    }

    /// Describes all families in a Markdown table.
    pub fn catalogue(&self) -> String {
        let mut table = "| Name | Type | Labels | Meaning |\n|---|---|---|---|\n".to_owned();
        for MetricInfo { name, kind, labels, help } in self.describe() {
            let _ = writeln!(table, "| `{name}` | {kind} | {} | {help} |", labels.join(", "));
        }
        table
    }
}

impl Collector for Families {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for family in self.0.iter().filter(|family| !family.samples.is_empty()) {
            let mut encoder = encoder.encode_descriptor(&family.name, &family.help, None, family.kind)?;
            for (values, value) in &family.samples {
                let labels = family.labels.iter().zip(values).map(|(k, v)| (*k, v.as_str()));
                // To Prometheus an empty label is an absent one.
                let labels = Vec::from_iter(labels.filter(|label| !matches!(label, ("project" | "template", ""))));
                let mut sample = encoder.encode_family(&labels)?;
                match (value, family.kind) {
                    (Value::Number(value), MetricType::Counter) => {
                        sample.encode_counter::<NoLabelSet, f64, f64>(value, None)?;
                    }
                    (Value::Number(value), _) => sample.encode_gauge(value)?,
                    (Value::Histogram(sum, counts), _) => {
                        let bounds = BOUNDS_US.iter().map(|bound| *bound as f64 / 1e6).chain([f64::INFINITY]);
                        // A report cannot make the sums overflow.
                        let buckets: Vec<(f64, u64)> = bounds.zip(counts.map(|count| count % (1 << 56))).collect();
                        let count = buckets.iter().map(|(_, count)| count).sum();
                        sample.encode_histogram::<NoLabelSet>(*sum, count, &buckets, None)?;
                    }
                }
            }
        }
        Ok(())
    }
}
