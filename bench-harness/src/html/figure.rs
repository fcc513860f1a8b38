//! Embeds a chart in a page. Each chart is drawn twice, for wide and for narrow windows, so that its
//! text keeps the size of the page's. The style sheet replaces the colours for dark mode.

use std::fmt::Write as _;

use super::escape;
use crate::chart::{COLOURS, Chart, Dot, Frame};

impl Chart {
    /// Returns the chart as an HTML figure with its title and legend.
    pub fn html(&self) -> String {
        self.html_with(&[])
    }

    pub(crate) fn html_with(&self, dots: &[Dot]) -> String {
        let mut out = String::new();
        // Writing to a string does not fail.
        let _written = write!(
            out,
            "<figure><figcaption><h3>{}</h3><p>{}</p></figcaption>",
            escape(&self.title),
            escape(&self.note)
        );

        if self.series.len() > 1 {
            out.push_str("<ul class=\"legend\">");
            for (index, series) in self.series.iter().enumerate() {
                let colour = index % COLOURS.len();
                let name = escape(&series.name);
                let _written = write!(out, "<li><i class=\"c{colour}\"></i>{name}</li>");
            }
            out.push_str("</ul>");
        }

        for (class, size) in [("wide", (760, 260)), ("narrow", (340, 230))] {
            let title = escape(&self.title);
            let svg = self.svg_with(dots, size, Frame::Embedded);
            let _written = write!(
                out,
                "<div class=\"{class}\" role=\"img\" aria-label=\"{title}\">{svg}</div>"
            );
        }

        if !self.marks.is_empty() {
            out.push_str("<ol class=\"soft\">");
            for (time, event) in &self.marks {
                let _written = write!(out, "<li>at {time:.2}: {}</li>", escape(event));
            }
            out.push_str("</ol>");
        }
        out.push_str("</figure>");
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chart::{Axis, Scale, Series};

    #[test]
    fn user_text_is_escaped() {
        let label = |value: f64| format!("<{value}>");
        let axis = Axis { scale: Scale::Linear, label };
        let chart = Chart {
            title: "<script>alert(1)</script>".to_owned(),
            note: "a & b".to_owned(),
            x: axis,
            y: axis,
            series: vec![Series { name: "\"x\" onload='y'".to_owned(), points: vec![(0.0, 1.0)] }],
            shaded_to: None,
            marks: vec![(0.5, "<script>".to_owned())],
        };

        let html = chart.html();
        assert!(!html.contains("<script") && !html.contains("'y'") && html.contains("a &amp; b"));
        assert!(!html.contains("NaN") && !html.contains("inf"), "{html}");
    }
}
