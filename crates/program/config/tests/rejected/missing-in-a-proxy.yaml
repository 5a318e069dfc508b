listen: { data: 127.0.0.1:8080 }
