"""A home router: it tells who asks how to open a port (UPnP), and passes on connections to open ports."""

import argparse
import re
import socket
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

parser = argparse.ArgumentParser()
parser.add_argument("inside", help="the address in the home network")
parser.add_argument("outside", help="the external address to report")
parser.add_argument("--service", default="WANIPConnection:1")
parser.add_argument("--permanent-only", action="store_true", help="refuse leases that expire")
parser.add_argument("--no-renewal", action="store_true", help="refuse to overwrite any mapping")
OPTIONS = parser.parse_args()
INSIDE, OUTSIDE = OPTIONS.inside, OPTIONS.outside
SERVICE = f"urn:schemas-upnp-org:service:{OPTIONS.service}"
DEVICE = "urn:schemas-upnp-org:device:InternetGatewayDevice:1"
DESCRIPTION = f"""<?xml version="1.0"?><root xmlns="urn:schemas-upnp-org:device-1-0"><device>
<deviceType>{DEVICE}</deviceType><serviceList><service><serviceType>{SERVICE}</serviceType>
<controlURL>/control</controlURL><SCPDURL>/actions</SCPDURL></service></serviceList></device></root>"""
INPUTS = {
    "AddPortMapping": "RemoteHost ExternalPort Protocol InternalPort InternalClient Enabled "
    "PortMappingDescription LeaseDuration",
    "DeletePortMapping": "RemoteHost ExternalPort Protocol",
}
# The arguments of AddPortMapping, by external port.
MAPPINGS: dict[int, dict[str, str]] = {}
LISTENING: set[int] = set()


class UpnpError(Exception):
    """A SOAP fault with a UPnP error code."""


def describe_actions() -> str:
    """Return the service description."""
    actions = ""
    for action, names in INPUTS.items():
        arguments = "".join(
            f"<argument><name>New{name}</name><direction>in</direction></argument>"
            for name in names.split()
        )
        actions += f"<action><name>{action}</name><argumentList>{arguments}</argumentList></action>"
    namespace = 'xmlns="urn:schemas-upnp-org:service-1-0"'
    return f'<?xml version="1.0"?><scpd {namespace}><actionList>{actions}</actionList></scpd>'


def copy(source: socket.socket, target: socket.socket) -> None:
    """Pass on bytes until one side ends."""
    try:
        while data := source.recv(65536):
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)
    except OSError:
        pass


def forward(port: int, listener: socket.socket) -> None:
    """Accept connections from outside, and pass them on to a host inside."""
    while True:
        outer, _ = listener.accept()
        try:
            mapping = MAPPINGS[port]
            target = (mapping["NewInternalClient"], int(mapping["NewInternalPort"]))
            inner = socket.create_connection(target)
        except (KeyError, OSError):
            outer.close()
            continue
        for pair in ((outer, inner), (inner, outer)):
            threading.Thread(target=copy, args=pair, daemon=True).start()


def add_mapping(values: dict[str, str]) -> None:
    """Open a port, or renew its mapping."""
    port = int(values["NewExternalPort"])
    if OPTIONS.permanent_only and values["NewLeaseDuration"] != "0":
        raise UpnpError(725)
    owner = MAPPINGS.get(port, {}).get("NewInternalClient")
    if owner and (OPTIONS.no_renewal or owner != values["NewInternalClient"]):
        raise UpnpError(718)
    MAPPINGS[port] = values
    if port not in LISTENING:
        LISTENING.add(port)
        listener = socket.create_server((OUTSIDE, port))
        threading.Thread(target=forward, args=(port, listener), daemon=True).start()


def perform(service: str, action: str, values: dict[str, str]) -> dict[str, str]:
    """Run an action, and return its output arguments."""
    if service != SERVICE:
        raise UpnpError(401)
    if action == "GetExternalIPAddress":
        return {"NewExternalIPAddress": OUTSIDE}
    if action == "GetGenericPortMappingEntry":
        index = int(values["NewPortMappingIndex"])
        if index >= len(MAPPINGS):
            raise UpnpError(713)
        return list(MAPPINGS.values())[index]
    if action == "AddPortMapping":
        add_mapping(values)
    elif action != "DeletePortMapping":
        raise UpnpError(401)
    elif not MAPPINGS.pop(int(values["NewExternalPort"]), None):
        raise UpnpError(714)
    # Tests read this line.
    print(action, values["NewExternalPort"], flush=True)
    return {}


class Control(BaseHTTPRequestHandler):
    """Describes the router, and does what it is asked for."""

    def log_message(self, *_: object) -> None:
        """Print nothing."""

    def answer(self, text: str, status: int = 200) -> None:
        """Send a document."""
        self.send_response(status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def do_GET(self) -> None:
        """Describe the router."""
        self.answer(describe_actions() if self.path == "/actions" else DESCRIPTION)

    def do_POST(self) -> None:
        """Answer a SOAP request."""
        request = self.rfile.read(int(self.headers["Content-Length"])).decode()
        service, action = self.headers["SOAPAction"].strip('"').split("#")
        values = dict(re.findall(r"<(New\w+)[^>]*>([^<]*)<", request))
        try:
            output = perform(service, action, values)
            fields = "".join(f"<{name}>{value}</{name}>" for name, value in output.items())
            body = f'<u:{action}Response xmlns:u="{SERVICE}">{fields}</u:{action}Response>'
            status = 200
        except UpnpError as error:
            fields = f"<errorCode>{error}</errorCode><errorDescription>refused</errorDescription>"
            body = f"<s:Fault><detail><UPnPError>{fields}</UPnPError></detail></s:Fault>"
            status = 500
        envelope = 'xmlns:s="http://schemas.xmlsoap.org/soap/envelope/"'
        self.answer(f"<s:Envelope {envelope}><s:Body>{body}</s:Body></s:Envelope>", status)


def main() -> None:
    """Answer searches for a router."""
    server = HTTPServer((INSIDE, 0), Control)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    search = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    search.bind(("", 1900))
    group = socket.inet_aton("239.255.255.250") + socket.inet_aton(INSIDE)
    search.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group)
    print("ready", flush=True)
    while True:
        _, sender = search.recvfrom(2048)
        location = f"http://{INSIDE}:{server.server_port}/"
        lines = ["HTTP/1.1 200 OK", f"ST: {DEVICE}", f"LOCATION: {location}", "", ""]
        search.sendto("\r\n".join(lines).encode(), sender)


main()
