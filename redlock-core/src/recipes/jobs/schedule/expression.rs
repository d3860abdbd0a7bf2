//! Parses cron expressions, and explains how to correct the forms that people commonly mistype or
//! bring from other schedulers.

use std::{mem, ops::RangeInclusive};

use croner::{
    Cron,
    parser::{CronParser, FixedTimeRule, Year},
};

use crate::types::{ConfigError, input::Quoted};

/// Parses an expression. If it's in another scheduler's dialect, the error has an equivalent.
pub(super) fn parse(expression: &str) -> Result<Cron, ConfigError> {
    let invalid = |problem: String| {
        let expression = Quoted(expression);
        ConfigError::new(format!(
            "the cron expression {expression} is invalid: {problem}"
        ))
    };
    let draft = Draft::correct(expression).map_err(invalid)?;
    let cron = parse_strictly(&draft.text()).map_err(invalid)?;
    if draft.problems.is_empty() {
        return Ok(cron);
    }
    let problems = draft.problems.join(", and ");
    let mut remedy = format!("use {}", Quoted(&draft.text()));
    if draft.problems.iter().any(|it| it == AMBIGUOUS_WEEKDAYS) {
        let as_cron = Draft::correct(&expression.replace('?', "*")).map_err(invalid)?;
        remedy += &format!(
            " if 1 is Sunday, as in Quartz, or {} if it's Monday, as in cron and Spring",
            Quoted(&as_cron.text())
        );
    }
    Err(invalid(format!("{problems}: {remedy}")))
}

/// An expression that is being corrected, without changing the times that its author meant.
struct Draft {
    fields: Vec<String>,
    /// The reason for each kind of correction so far.
    problems: Vec<String>,
}

/// The values that one of the six fields can have.
struct Field {
    name: &'static str,
    values: RangeInclusive<u32>,
    /// The names of those values, if they have any.
    names: &'static [&'static str],
    /// What to write instead of a step that is larger than the field.
    longer_step: &'static str,
}

impl Draft {
    /// Fails if the expression has a mistake for which there is no equivalent.
    fn correct(expression: &str) -> Result<Self, String> {
        let mut draft = Self {
            fields: expression.split_whitespace().map(str::to_owned).collect(),
            problems: Vec::new(),
        };
        draft.remove_time_zone();
        draft.remove_year()?;
        if matches!(&draft.fields[..], [.., day, _, _] if day == "?") && draft.name_weekdays() {
            draft.report(AMBIGUOUS_WEEKDAYS);
        }
        draft.correct_entries()?;
        Ok(draft)
    }

    fn text(&self) -> String {
        self.fields.join(" ")
    }

    fn remove_time_zone(&mut self) {
        let variable = self.fields.first().and_then(|first| first.split_once('='));
        if let Some(("CRON_TZ" | "TZ", zone)) = variable {
            let zone = Quoted(zone);
            self.report(format!(
                "the time zone {zone} belongs in `time_zone` or --time-zone"
            ));
            self.fields.remove(0);
        }
    }

    /// Removes the year, which follows six fields in Quartz and five in Amazon EventBridge. One of
    /// the latter's day fields is always `?`, which gives it away.
    fn remove_year(&mut self) -> Result<(), String> {
        let fields: Vec<_> = self.fields.iter().map(String::as_str).collect();
        let ([_, _, "?", _, _, year] | [_, _, _, _, "?", year] | [_, _, _, _, _, _, year]) =
            fields[..]
        else {
            return Ok(());
        };
        if year.starts_with(|first: char| first.is_ascii_digit()) {
            return Err(format!(
                "there is no field for the year, so check `tick.date()` or REDLOCK_DATE in the job \
                 instead, and {FORMS}"
            ));
        }
        if year != "*" {
            return Ok(());
        }
        self.fields.pop();
        self.report("there is no field for the year");
        if self.fields.len() == 5 {
            if self.name_weekdays() {
                self.report("weekday 1 is Sunday in EventBridge but Monday in cron");
            }
            for field in &mut self.fields {
                *field = field.replace('?', "*");
            }
        }
        Ok(())
    }

    /// Replaces the numbers in the last field with the weekdays that Quartz means by them. Returns
    /// `true` if there were any.
    fn name_weekdays(&mut self) -> bool {
        let Some(field) = self.fields.last_mut() else {
            return false;
        };
        let mut named = String::new();
        for character in field.chars() {
            // A step or the position in the month isn't a weekday.
            let is_weekday = named.is_empty() || named.ends_with([',', '-']);
            match character.to_digit(10).filter(|_| is_weekday) {
                Some(number @ 1..=7) => named += &WEEKDAY.label(number - 1),
                // Quartz has no such weekday, so this is cron's numbering.
                Some(_) => return false,
                None => named.push(character),
            }
        }
        mem::replace(field, named) != *field
    }

    fn correct_entries(&mut self) -> Result<(), String> {
        if !matches!(self.fields.len(), 5 | 6) {
            return Ok(());
        }
        // It's the first field that is optional.
        for (index, field) in (0..self.fields.len()).rev().zip(FIELDS.iter().rev()) {
            let text = self.fields[index].clone();
            let entries = text.split(',').map(|it| self.correct_entry(field, it));
            self.fields[index] = entries.collect::<Result<Vec<_>, _>>()?.join(",");
        }
        Ok(())
    }

    /// Corrects one entry of a list. Anything that isn't recognized is left to the parser.
    fn correct_entry(&mut self, field: &Field, entry: &str) -> Result<String, String> {
        let (range, step) = entry.split_once('/').unwrap_or((entry, "1"));
        let Ok(step @ 1..) = step.parse::<usize>() else {
            return Ok(entry.to_owned());
        };
        let Field { name, values, .. } = field;
        if step > values.clone().count() {
            return Err(format!(
                "the step {step} is larger than the {name} field, so it would only match one \
                 {name}: {}",
                field.longer_step
            ));
        }
        if let Some((start, end)) = range.split_once('-') {
            let Some(unwrapped) = field.unwrap_range(start, end, step) else {
                return Ok(entry.to_owned());
            };
            self.report("a range can't wrap around");
            return Ok(unwrapped);
        }
        let range = match field.value(range) {
            _ if !entry.contains('/') => return Ok(entry.to_owned()),
            Some(start) if start == *values.start() => "*".to_owned(),
            Some(start) => format!("{}-{}", field.label(start), field.label(*values.end())),
            None if range.is_empty() => "*".to_owned(),
            None => return Ok(entry.to_owned()),
        };
        self.report("a step needs * or a range before it");
        Ok(format!("{range}/{step}"))
    }

    fn report(&mut self, problem: impl Into<String>) {
        let problem = problem.into();
        if !self.problems.contains(&problem) {
            self.problems.push(problem);
        }
    }
}

impl Field {
    /// Rewrites a range that runs past the end of the field. Returns `None` for any other range.
    fn unwrap_range(&self, start: &str, end: &str, step: usize) -> Option<String> {
        // As the end of a range, Sunday is day 7.
        if end.eq_ignore_ascii_case("SUN") {
            return None;
        }
        // A range can also start right after the field, as on day 7 or in hour 24.
        let after = start.parse().ok().filter(|it| *it == self.values.end() + 1);
        let (start, end) = (self.value(start).or(after)?, self.value(end)?);
        if start <= end {
            return None;
        }
        let parts = [start..=*self.values.end(), *self.values.start()..=end];
        let entries: Vec<_> = if step == 1 {
            let parts = parts.iter().filter(|part| !part.is_empty());
            parts.map(|part| self.span(part)).collect()
        } else {
            let values = parts.into_iter().flatten().step_by(step);
            values.map(|value| self.label(value)).collect()
        };
        Some(entries.join(","))
    }

    fn value(&self, text: &str) -> Option<u32> {
        let mut names = self.values.clone().zip(self.names);
        let named = names.find(|(_, name)| name.eq_ignore_ascii_case(text));
        let value = named.map(|(value, _)| value).or(text.parse().ok());
        value.filter(|value| self.values.contains(value))
    }

    fn label(&self, value: u32) -> String {
        let named = self.values.clone().zip(self.names).find(|it| it.0 == value);
        named.map_or_else(|| value.to_string(), |(_, name)| (*name).to_owned())
    }

    fn span(&self, range: &RangeInclusive<u32>) -> String {
        let (start, end) = (self.label(*range.start()), self.label(*range.end()));
        if start == end {
            start
        } else {
            format!("{start}-{end}")
        }
    }
}

fn parse_strictly(expression: &str) -> Result<Cron, String> {
    let parser = CronParser::builder()
        .year(Year::Disallowed)
        // By default, a list of hours such as `2,14` loses a run when the clocks go forward, and
        // gains one when they go back.
        .fixed_time_rule(FixedTimeRule::NoWildcard)
        .build();
    let cron =
        parser
            .parse(expression)
            .map_err(|error| match expression.split_whitespace().count() {
                5 | 6 => error.to_string().trim_end_matches('.').to_owned(),
                _ => FORMS.to_owned(),
            })?;
    if has_ambiguous_days(&cron) {
        return Err(AMBIGUOUS_DAYS.to_owned());
    }
    Ok(cron)
}

/// Returns `true` if Vixie cron would require both day fields to match, but `croner` only one.
fn has_ambiguous_days(cron: &Cron) -> bool {
    let pattern = &cron.pattern;
    let fields: Vec<_> = pattern.as_str().split_whitespace().collect();
    let [.., day, _, weekday] = fields[..] else {
        return false;
    };
    !pattern.is_dom_wildcard()
        && !pattern.is_dow_wildcard()
        && !pattern.matches_dom_and_dow()
        && (day.starts_with('*') || weekday.starts_with('*'))
}

const FORMS: &str = "use five fields (minute, hour, day, month and weekday), six with the second \
    first, or one of @hourly, @daily, @weekly, @monthly and @yearly";

const AMBIGUOUS_WEEKDAYS: &str = "weekday numbers are ambiguous after ?";

const AMBIGUOUS_DAYS: &str = "cron implementations disagree on a step like */2 when both day \
    fields are restricted, so write it as a range like 1-31/2 or SUN-SAT/2 to run when either \
    field matches";

const FIELDS: [Field; 6] = [
    Field {
        name: "second",
        values: 0..=59,
        names: &[],
        longer_step: "count in minutes, as in \"*/2 * * * *\", or run more often and let the job \
            skip ticks",
    },
    Field {
        name: "minute",
        values: 0..=59,
        names: &[],
        longer_step: "count in hours, as in \"0 */2 * * *\", or run more often and let the job \
            skip ticks",
    },
    Field {
        name: "hour",
        values: 0..=23,
        names: &[],
        longer_step: "count in days of the month, as in \"0 0 */2 * *\", or run daily and let the \
            job skip ticks",
    },
    Field {
        name: "day",
        values: 1..=31,
        names: &[],
        longer_step: "count in months, as in \"0 0 1 */2 *\", or run daily and let the job skip \
            ticks",
    },
    Field {
        name: "month",
        values: 1..=12,
        names: &[
            "JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC",
        ],
        longer_step: "use @yearly or @monthly, and let the job skip ticks",
    },
    WEEKDAY,
];

const WEEKDAY: Field = Field {
    name: "weekday",
    values: 0..=6,
    names: &["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"],
    longer_step: "name the weeks of the month, as in \"0 0 * * MON#1,MON#3\", or run weekly and \
        let the job skip ticks",
};

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn error(expression: &str) -> String {
        parse(expression).unwrap_err().to_string()
    }

    #[test]
    fn other_dialects_are_refused_with_an_equivalent() {
        for (expression, cause, equivalent) in [
            ("0 45 5 ? * 2-6", "ambiguous", "0 45 5 ? * MON-FRI"),
            ("0 0 9 ? * 1,7", "ambiguous", "0 0 9 ? * SUN,SAT"),
            ("0 0 9 ? * 6#3", "ambiguous", "0 0 9 ? * FRI#3"),
            ("0 0 9 ? * 6L", "ambiguous", "0 0 9 ? * FRIL"),
            ("0 0 9 ? * MON-6", "ambiguous", "0 0 9 ? * MON-FRI"),
            ("0 0 9 ? * 2/2", "ambiguous", "0 0 9 ? * MON-SAT/2"),
            ("0 0 9 ? * 6-2", "wrap", "0 0 9 ? * FRI-SAT,SUN-MON"),
            ("0 9 * * FRI-MON", "wrap", "0 9 * * FRI-SAT,SUN-MON"),
            ("0 9 * * 7-4", "wrap", "0 9 * * SUN-THU"),
            ("0 9 ? * 2-6", "ambiguous", "0 9 ? * MON-FRI"),
            ("0 9 * * 6-0", "wrap", "0 9 * * SAT,SUN"),
            ("0 22-2 * * *", "wrap", "0 22-23,0-2 * * *"),
            ("0 12,21-4/2 * * *", "wrap", "0 12,21,23,1,3 * * *"),
            ("0 0 1 nov-feb *", "wrap", "0 0 1 NOV-DEC,JAN-FEB *"),
            ("5/15 * * * *", "a range before it", "5-59/15 * * * *"),
            ("/15 * * * *", "a range before it", "*/15 * * * *"),
            ("0 0/5 * * * ?", "a range before it", "0 */5 * * * ?"),
            ("CRON_TZ=Asia/Tokyo 0 9 * * *", "--time-zone", "0 9 * * *"),
            ("TZ=Asia/Tokyo @daily", "Asia/Tokyo", "@daily"),
            ("0 9 * * ? *", "the year", "0 9 * * *"),
            ("0/10 9 ? * 2-6 *", "the year", "*/10 9 * * MON-FRI"),
            ("0 0 9 * * ? *", "the year", "0 0 9 * * ?"),
        ] {
            let message = error(expression);
            let remedy = format!(": use {equivalent:?}");
            assert!(message.contains(cause), "{message}");
            assert!(message.contains(&remedy), "{message}");
            parse(equivalent).unwrap();
        }
    }

    #[test]
    fn ambiguous_weekdays_get_both_readings() {
        let message = error("0 0/5 9 ? * 1-5");
        let expected =
            r#""0 */5 9 ? * SUN-THU" if 1 is Sunday, as in Quartz, or "0 */5 9 * * 1-5" if"#;
        assert!(message.contains(expected), "{message}");
    }

    #[test]
    fn step_larger_than_its_field_is_refused() {
        for (expression, field) in [
            ("*/61 * * * * *", "second"),
            ("*/90 * * * *", "minute"),
            ("0 */90,*/7 * * * *", "minute"),
            ("0/120 * * * *", "minute"),
            ("0 */48 * * *", "hour"),
            ("0 0 1-31/45 * *", "day"),
            ("0 0 1 */18 *", "month"),
            ("0 0 * * */8", "weekday"),
            ("0 0 * * MON/14", "weekday"),
        ] {
            let message = error(expression);
            let cause = format!("larger than the {field} field");
            assert!(message.contains(&cause), "{message}");
        }
        for field in FIELDS {
            if let Some(example) = field.longer_step.split('"').nth(1) {
                parse(example).unwrap();
            }
        }
    }

    #[test]
    fn unambiguous_forms_are_accepted() {
        for expression in [
            "*/60 * * * *",
            "0 */24 * * *",
            "0 0 1 */12 *",
            "0 0 * * */7",
            "0 9 * * FRI-SUN",
            "0 9 * * 5-7",
            "0 0 9 * * 2-6",
            "0 0 9 ? * 0,6",
            "0 0 9 ? * MON#2",
            "0 0 9 ? * */2",
            "0 0 9 15 * ?",
        ] {
            parse(expression).unwrap();
        }
    }

    #[test]
    fn specific_year_has_no_equivalent() {
        for expression in ["0 9 * * ? 2027", "0 0 9 * * ? 2027-2030"] {
            let message = error(expression);
            assert!(message.contains("no field for the year"), "{message}");
            assert!(!message.contains("use \""), "{message}");
        }
    }
}
