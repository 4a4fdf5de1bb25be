"""An RTSP camera on loopback, for Debian's Python with GStreamer: rtsp_server.py PASSWORD TRANSPORT [PEM].

It prints its port. TRANSPORT is `udp` or `any`.
Unless the password is empty, it requires a digest login as admin. PEM has a key and a certificate for TLS.
"""

import sys

import gi

gi.require_versions({"Gst": "1.0", "GstRtsp": "1.0", "GstRtspServer": "1.0"})
from gi.repository import Gio, GLib, Gst, GstRtsp, GstRtspServer  # noqa: E402

Gst.init(None)
factory = GstRtspServer.RTSPMediaFactory()
factory.set_launch(
    "( videotestsrc is-live=true pattern=blue ! video/x-raw,format=I420,width=320,height=240,framerate=10/1"
    " ! jpegenc ! rtpjpegpay name=pay0 )"
)
if sys.argv[2] == "udp":
    factory.set_protocols(GstRtsp.RTSPLowerTrans.UDP)
auth, token, rights = GstRtspServer.RTSPAuth(), GstRtspServer.RTSPToken(), GstRtspServer.RTSPPermissions()
token.set_string("media.factory.role", "admin")
for right in ("access", "construct"):
    rights.add_permission_for_role("admin", f"media.factory.{right}", True)
factory.set_permissions(rights)
auth.set_supported_methods(GstRtsp.RTSPAuthMethod.DIGEST)
auth.add_digest("admin", sys.argv[1], token)
for pem in sys.argv[3:]:
    auth.set_tls_certificate(Gio.TlsCertificate.new_from_file(pem))
server = GstRtspServer.RTSPServer(address="127.0.0.1", service="0")
if sys.argv[1]:
    server.set_auth(auth)
server.get_mount_points().add_factory("/cam", factory)
server.attach(None)
print(server.get_bound_port(), flush=True)
GLib.MainLoop().run()
