# refused: at '/tls/admin/access/0/role'
tls: { admin: { secretName: admin-tls, serverName: a, access: [{ identity: a, role: root }] } }
