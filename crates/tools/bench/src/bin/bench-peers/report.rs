//! The results of the comparison. A report has sections, and a section has rows. Each row has its ratio to the
//! section's reference system.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use serde::Serialize;

/// The latency of an event that never happened. Serialised as null in JSON.
pub(crate) const NEVER: f64 = f64::INFINITY;

/// One line of the setup description, such as the number of cores.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Fact {
    pub(crate) name: String,
    pub(crate) fact: String,
}

/// The figure from which a section computes its ratios.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RatioBasis {
    /// Throughput. Higher is better.
    Rate,
    /// Median latency. Lower is better.
    Median,
    /// The servers' CPU time. Lower is better.
    Cpu,
    /// Size in bytes. Lower is better.
    Bytes,
}

impl RatioBasis {
    fn figure(self, row: &Row) -> Option<f64> {
        match self {
            Self::Rate => row.per_second,
            Self::Median => row.p50_us,
            Self::Cpu => row.server_cpu_us,
            Self::Bytes => row.bytes,
        }
    }
}

/// The figures of one system in one case.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Row {
    /// The name of the case, such as `64 writers`. It is the same for all systems.
    pub(crate) case: String,
    /// The name of the system, such as `etcd`.
    pub(crate) system: String,
    /// What the system guarantees when it responds, and which protections were enabled.
    pub(crate) promise: String,
    /// The number of timed operations.
    pub(crate) count: u64,
    /// Throughput. `None` if the benchmark itself set the rate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) per_second: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) p50_us: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) p99_us: Option<f64>,
    /// The servers' CPU time per operation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) server_cpu_us: Option<f64>,
    /// The callers' CPU time per operation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) caller_cpu_us: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) bytes: Option<f64>,
    /// This row's figure divided by that of the reference system in the same case.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ratio: Option<f64>,
    /// This row's `p99_us` divided by that of the reference system.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) p99_ratio: Option<f64>,
    /// The ratios to systems other than the reference, by system name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) other_ratios: BTreeMap<String, f64>,
}

/// One comparison of several systems.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Section {
    pub(crate) title: String,
    /// The facts that a reader needs to judge the figures.
    pub(crate) note: String,
    pub(crate) by: RatioBasis,
    /// The name of the system that is the baseline for all ratios.
    pub(crate) reference: String,
    /// The results, grouped by case.
    pub(crate) rows: Vec<Row>,
}

impl Section {
    /// Computes the medians over the rounds for each case and system, and their ratios. A row may be missing in some
    /// rounds.
    pub(crate) fn from_rounds(title: &str, note: &str, by: RatioBasis, reference: &str, rounds: &[Vec<Row>]) -> Self {
        let mut groups: Vec<Vec<Row>> = Vec::new();
        for row in rounds.iter().flatten() {
            match groups.iter_mut().find(|group| (&group[0].case, &group[0].system) == (&row.case, &row.system)) {
                Some(group) => group.push(row.clone()),
                None => groups.push(vec![row.clone()]),
            }
        }
        let mut rows: Vec<Row> = groups.iter().map(|group| merge_rounds(group)).collect();

        let figure = |row: &Row| by.figure(row);
        let references: Vec<Row> = rows.iter().filter(|row| row.system == reference).cloned().collect();
        for row in &mut rows {
            let compared = references.iter().find(|other| other.case == row.case);
            let ratio = |own: Option<f64>, compared: Option<f64>| {
                own.zip(compared).map(|(own, compared)| own / compared).filter(|ratio| ratio.is_normal())
            };
            row.ratio = ratio(figure(row), compared.and_then(figure));
            row.p99_ratio = if by == RatioBasis::Median {
                ratio(row.p99_us, compared.and_then(|compared| compared.p99_us))
            } else {
                None
            };
        }

        // Sort by case, in the order in which the cases first appeared. Within a case, the systems keep their order.
        let mut cases: Vec<String> = Vec::new();
        for row in &rows {
            if !cases.contains(&row.case) {
                cases.push(row.case.clone());
            }
        }
        rows.sort_by_key(|row| cases.iter().position(|case| *case == row.case));

        Self { title: title.to_owned(), note: note.to_owned(), by, reference: reference.to_owned(), rows }
    }

    /// Adds each row's ratio to `system`, as a second baseline. Does nothing if `system` was not measured.
    pub(crate) fn with_ratios_to(mut self, system: &str) -> Self {
        let references: Vec<Row> = self.rows.iter().filter(|row| row.system == system).cloned().collect();
        for row in &mut self.rows {
            let compared =
                references.iter().find(|other| other.case == row.case).and_then(|other| self.by.figure(other));
            if let Some(own) = self.by.figure(row)
                && let Some(compared) = compared
                && compared > 0.0
            {
                row.other_ratios.insert(system.to_owned(), own / compared);
            }
        }
        self
    }
}

/// Computes the median of each figure, and adds up the counts.
fn merge_rounds(rows: &[Row]) -> Row {
    let median_of = |figure: fn(&Row) -> Option<f64>| median(rows.iter().filter_map(figure).collect());
    Row {
        count: rows.iter().map(|row| row.count).sum(),
        per_second: median_of(|row| row.per_second),
        p50_us: median_of(|row| row.p50_us),
        p99_us: median_of(|row| row.p99_us),
        server_cpu_us: median_of(|row| row.server_cpu_us),
        caller_cpu_us: median_of(|row| row.caller_cpu_us),
        bytes: median_of(|row| row.bytes),
        ..rows[0].clone()
    }
}

/// Computes the median. If the number of figures is even, this is the mean of the middle two.
fn median(mut figures: Vec<f64>) -> Option<f64> {
    figures.sort_by(f64::total_cmp);
    let middle = figures.len() / 2;
    if figures.len().is_multiple_of(2) && middle > 0 {
        return Some(f64::midpoint(figures[middle - 1], figures[middle]));
    }
    figures.get(middle).copied()
}

/// The results of one run.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Report {
    pub(crate) setup: Vec<Fact>,
    pub(crate) sections: Vec<Section>,
}

impl Report {
    pub(crate) fn fact(&mut self, name: &str, fact: impl Into<String>) {
        self.setup.push(Fact { name: name.to_owned(), fact: fact.into() });
    }

    pub(crate) fn json(&self) -> String {
        serde_json::to_string_pretty(self).expect("text and numbers")
    }

    /// Writes Markdown with a list of the facts and a table for each section. Columns that are empty in all rows are
    /// left out.
    pub(crate) fn markdown(&self) -> String {
        let mut text = String::from("# Cinnabar beside Vault, etcd and Redis\n\n");
        for Fact { name, fact } in &self.setup {
            let _ = writeln!(text, "- {name}: {fact}");
        }
        for section in &self.sections {
            let _ = write!(text, "\n## {}\n{}\n\n{}", section.title, section.note, table(section));
        }
        text
    }
}

type Column = (String, fn(&Row) -> Option<String>);

fn table(section: &Section) -> String {
    let columns: [Column; 10] = [
        ("case".into(), |row| Some(row.case.clone())),
        ("system".into(), |row| Some(row.system.clone())),
        ("when it responds".into(), |row| Some(row.promise.clone()).filter(|promise| !promise.is_empty())),
        ("per second".into(), |row| row.per_second.map(|rate| format_thousands(rate.round() as u64))),
        ("p50".into(), |row| row.p50_us.map(human_us)),
        ("p99".into(), |row| row.p99_us.map(human_us)),
        ("server, caller cpu".into(), |row| {
            let caller = row.caller_cpu_us.map(|caller| format!(", {}", format_short(caller))).unwrap_or_default();
            row.server_cpu_us.map(|server| format!("{}{caller} us", format_short(server)))
        }),
        ("bytes".into(), |row| row.bytes.map(human_bytes)),
        (format!("ratio to {}", section.reference), |row| row.ratio.map(|ratio| format!("{ratio:.2}"))),
        ("at p99".into(), |row| row.p99_ratio.map(|ratio| format!("{ratio:.2}"))),
    ];

    let used: Vec<_> = columns.iter().filter(|(_, cell)| section.rows.iter().any(|row| cell(row).is_some())).collect();
    let others: BTreeSet<&String> = section.rows.iter().flat_map(|row| row.other_ratios.keys()).collect();

    let line = |cells: Vec<String>| format!("| {} |\n", cells.join(" | "));
    let mut text = line(
        used.iter().map(|(name, _)| name.clone()).chain(others.iter().map(|system| format!("to {system}"))).collect(),
    );
    text += &line(vec!["---".to_owned(); used.len() + others.len()]);

    for row in &section.rows {
        let ratios = others.iter().map(|system| row.other_ratios.get(*system).map(|ratio| format!("{ratio:.2}")));
        text += &line(used.iter().map(|(_, cell)| cell(row)).chain(ratios).map(Option::unwrap_or_default).collect());
    }
    text
}

/// Prints one decimal for numbers below 10, and none otherwise.
fn format_short(us: f64) -> String {
    if us < 10.0 { format!("{us:.1}") } else { format!("{us:.0}") }
}

fn human_us(us: f64) -> String {
    match us {
        NEVER => "never".to_owned(),
        us if us < 1000.0 => format!("{us:.0} us"),
        us if us < 10_000.0 => format!("{:.1} ms", us / 1000.0),
        us if us < 1_000_000.0 => format!("{:.0} ms", us / 1000.0),
        us => format!("{:.1} s", us / 1_000_000.0),
    }
}

fn human_bytes(bytes: f64) -> String {
    const MIB: f64 = (1_u64 << 20) as f64;
    if bytes < MIB { format!("{:.1} KiB", bytes / 1024.0) } else { format!("{:.1} MiB", bytes / MIB) }
}

fn format_thousands(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(case: &str, system: &str, rate: f64, p50_us: f64) -> Row {
        Row {
            case: case.into(),
            system: system.into(),
            count: 10,
            per_second: Some(rate),
            p50_us: Some(p50_us),
            p99_us: Some(p50_us * 4.0),
            ..Row::default()
        }
    }

    fn rounds() -> Vec<Vec<Row>> {
        let round = |etcd: f64, cinnabar: f64| {
            vec![
                row("1 writer", "etcd", etcd, 900.0),
                row("64 writers", "etcd", 2.0 * etcd, 33_000.0),
                row("1 writer", "cinnabar", cinnabar, 300.0),
                row("64 writers", "cinnabar", 3.0 * cinnabar, 11_000.0),
            ]
        };
        vec![round(1000.0, 1500.0), round(100.0, 9000.0), round(1200.0, 3000.0)]
    }

    #[test]
    fn section_reports_medians_and_ratios_per_case() {
        let section = Section::from_rounds("writes", "", RatioBasis::Rate, "etcd", &rounds());
        let actual: Vec<_> = section
            .rows
            .iter()
            .map(|row| (row.case.as_str(), row.system.as_str(), row.count, row.per_second, row.ratio))
            .collect();
        assert_eq!(
            actual,
            [
                ("1 writer", "etcd", 30, Some(1000.0), Some(1.0)),
                ("1 writer", "cinnabar", 30, Some(3000.0), Some(3.0)),
                ("64 writers", "etcd", 30, Some(2000.0), Some(1.0)),
                ("64 writers", "cinnabar", 30, Some(9000.0), Some(4.5)),
            ]
        );

        let by_time = Section::from_rounds("writes", "", RatioBasis::Median, "etcd", &rounds());
        assert!((by_time.rows[1].ratio.unwrap() - 1.0 / 3.0).abs() < 1e-9);
        assert!((by_time.rows[1].p99_ratio.unwrap() - 1.0 / 3.0).abs() < 1e-9);
        assert!(section.rows.iter().all(|row| row.p99_ratio.is_none()));

        let both = section.with_ratios_to("cinnabar").with_ratios_to("absent");
        assert_eq!(both.rows[0].other_ratios, BTreeMap::from([("cinnabar".to_owned(), 1.0 / 3.0)]));
    }

    #[test]
    fn section_without_reference_system_has_no_ratios() {
        let rounds: Vec<_> = rounds()
            .into_iter()
            .take(2)
            .map(|round| round.into_iter().filter(|row| row.system != "etcd").collect())
            .collect();

        let section = Section::from_rounds("writes", "", RatioBasis::Rate, "etcd", &rounds);
        assert_eq!(section.rows.len(), 2);
        assert!(section.rows.iter().all(|row| row.ratio.is_none()));

        // With an even number of rounds, the median is the mean of the middle two.
        assert_eq!(section.rows[0].per_second, Some(5250.0));
        assert_eq!(median(Vec::new()), None);
    }

    #[test]
    fn markdown_omits_empty_columns() {
        let mut report = Report::default();
        report.fact("cores", "2");
        report.sections.push(Section::from_rounds("Writes", "Each durable.", RatioBasis::Rate, "etcd", &rounds()[2..]));

        let expected = "\
# Cinnabar beside Vault, etcd and Redis

- cores: 2

## Writes
Each durable.

| case | system | per second | p50 | p99 | ratio to etcd |
| --- | --- | --- | --- | --- | --- |
| 1 writer | etcd | 1,200 | 900 us | 3.6 ms | 1.00 |
| 1 writer | cinnabar | 3,000 | 300 us | 1.2 ms | 2.50 |
| 64 writers | etcd | 2,400 | 33 ms | 132 ms | 1.00 |
| 64 writers | cinnabar | 9,000 | 11 ms | 44 ms | 3.75 |
";
        assert_eq!(report.markdown(), expected);

        let json: serde_json::Value = serde_json::from_str(&report.json()).unwrap();
        assert_eq!(json["sections"][0]["rows"][3]["ratio"], 3.75);
        assert_eq!(json["sections"][0]["by"], "rate");
        assert!(json["sections"][0]["rows"][3].get("bytes").is_none());
    }

    #[test]
    fn figures_are_human_readable() {
        assert_eq!([12.3, 1234.5, 33_000.0, 2_500_000.0].map(human_us), ["12 us", "1.2 ms", "33 ms", "2.5 s"]);
        assert_eq!([0.84, 12.3].map(format_short), ["0.8", "12"]);
        assert_eq!([7, 1000, 1_234_567].map(format_thousands), ["7", "1,000", "1,234,567"]);
        assert_eq!([2048.0, 3.5 * 1024.0 * 1024.0].map(human_bytes), ["2.0 KiB", "3.5 MiB"]);
    }
}
