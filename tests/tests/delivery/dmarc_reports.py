"""Writes reports in the shapes that Google and Microsoft send, and unpacks one of ours."""

import email
import gzip
import io
import json
import sys
import zipfile
from email import policy
from email.message import EmailMessage

RECORD = """  <record>
    <row>
      <source_ip>{0}</source_ip>
      <count>{1}</count>
      <policy_evaluated>
        <disposition>none</disposition>
        <dkim>{2}</dkim>
        <spf>{2}</spf>
      </policy_evaluated>
    </row>
    <identifiers>{3}<header_from>cam.ac.uk</header_from></identifiers>
    <auth_results><spf><domain>bulk.example</domain><result>pass</result></spf></auth_results>
  </record>
"""


def aggregate(opening, name, records):
    return f"""{opening}
  <report_metadata>
    <org_name>{name}</org_name>
    <report_id>1234567890</report_id>
    <date_range><begin>1798156800</begin><end>1798243199</end></date_range>
  </report_metadata>
  <policy_published><domain>cam.ac.uk</domain><p>none</p><pct>100</pct></policy_published>
{"".join(RECORD.format(*record) for record in records)}</feedback>
""".encode()


def google(message):
    """A ZIP archive is the whole body."""
    records = [("192.0.2.1", 40, "pass", ""), ("198.51.100.9", 3, "fail", "")]
    archive = io.BytesIO()
    with zipfile.ZipFile(archive, "w", zipfile.ZIP_DEFLATED) as files:
        xml = aggregate('<?xml version="1.0" encoding="UTF-8" ?>\n<feedback>', "google.com", records)
        files.writestr("google.com!cam.ac.uk!1798156800!1798243199.xml", xml)
    message.set_content(archive.getvalue(), "application", "zip", filename="report.zip")


def microsoft(message):
    """A text in two forms, and a gzip file with namespaces and CRLF."""
    opening = '<?xml version="1.0"?>\n<feedback xmlns:xsd="http://www.w3.org/2001/XMLSchema">\n  <version>1.0</version>'
    records = [("198.51.100.9", 2, "fail", "<envelope_to>hotmail.com</envelope_to>")]
    xml = aggregate(opening, "Outlook.com", records).replace(b"\n", b"\r\n")
    message.set_content("This is a DMARC aggregate report.")
    message.add_alternative("<p>This is a DMARC aggregate report.</p>", subtype="html")
    message.add_attachment(gzip.compress(xml), "application", "gzip", filename="report.xml.gz")


def tls(message):
    failure = {"result-type": "certificate-expired", "receiving-mx-hostname": "mx.cam.ac.uk", "failed-session-count": 4}
    result = {
        "policy": {"policy-type": "sts", "policy-domain": "cam.ac.uk"},
        "summary": {"total-successful-session-count": 70, "total-failure-session-count": 4},
        "failure-details": [failure],
    }
    report = json.dumps({"organization-name": "Google Inc.", "report-id": "1", "policies": [result]})
    message.set_content("This is an aggregate TLS report.")
    message.add_attachment(gzip.compress(report.encode()), "application", "tlsrpt+gzip", filename="report.json.gz")


if sys.argv[1] == "unpack":
    (file,) = email.message_from_binary_file(sys.stdin.buffer, policy=policy.default).iter_attachments()
    sys.stdout.buffer.write(gzip.decompress(file.get_content()))
else:
    message = EmailMessage(policy.SMTP)
    message["From"] = f"reports@{sys.argv[1]}.example"
    globals()[sys.argv[1]](message)
    sys.stdout.buffer.write(message.as_bytes())
