# Functions for programs that answer HTTP. socat runs such a program for each connection. The program's
# standard input and output are the connection.

# serve PORT: replaces this process with a socat server. For each connection, the server runs this script again with the argument `answer`.
# Without -t, socat would close the connection half a second after the end of the request.
serve() { exec socat -t 30 "TCP4-LISTEN:$1,fork,reuseaddr,backlog=128" "EXEC:$0 answer"; }

# Reads a request. Sets $request to its method and path, and $body.
read_request() {
    local method path line length=0 end
    end=$(printf '\r')
    read -r method path line || exit 0
    while read -r line && line=${line%"$end"} && [ -n "$line" ]; do
        case $line in [Cc]ontent-[Ll]ength:*) length=${line#*:} ;; esac
    done
    request="$method $path"
    body=$(head -c "$((length))")
}

# answer STATUS TEXT [HEADER]
answer() {
    printf 'HTTP/1.1 %s\r\n%b' "$1" "${3:+$3\\r\\n}"
    printf 'Content-Length: %d\r\nConnection: close\r\n\r\n%s' "$(printf %s "$2" | wc -c)" "$2"
}

# get HOST:PORT PATH: prints the answer's body. Fails if there is none, or if its status is an error.
get() {
    printf 'GET %s HTTP/1.0\r\nHost: %s\r\n\r\n' "$2" "$1" | socat -t 30 - "TCP4:$1,connect-timeout=3" |
        { read -r _ status _ && [ "$status" -lt 400 ] && sed '1,/^\r*$/d'; }
}
