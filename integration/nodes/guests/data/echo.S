# Test guest for consoles: one sector of 16-bit x86 that boots from a disk or a CD.
# Echoes what arrives on the keyboard or on COM1 to both the screen and COM1.
# A digit from 1 to 7 also sets the screen's background to that VGA color (1 blue, 2 green, 4 red).

        .code16
        .globl  _start
_start: ljmp    $0, $boot               # a CD is entered at 07c0:0000
boot:   xorw    %ax, %ax
        movw    %ax, %ds
        movw    %ax, %ss
        movw    $0x7c00, %sp
        movw    $0xb800, %ax
        movw    %ax, %es
        cld
        sti
        movw    $0x00e3, %ax            # COM1: 9600 8n1
        xorw    %dx, %dx
        int     $0x14
        movw    $0x0003, %ax            # 80x25 text; clears the screen
        int     $0x10
        movw    $hello, %si
1:      lodsb
        testb   %al, %al
        jz      poll
        call    putc
        jmp     1b

idle:   hlt                             # until a key or the 18.2 Hz timer
poll:   movb    $1, %ah
        int     $0x16
        jz      serial
        xorb    %ah, %ah
        int     $0x16
        jmp     echo
serial: movw    $0x3fd, %dx
        inb     %dx, %al
        cmpb    $0xff, %al              # no such port
        je      idle
        testb   $1, %al
        jz      idle
        movw    $0x3f8, %dx
        inb     %dx, %al
echo:   call    putc
        cmpb    $'\r', %al
        jne     1f
        movb    $'\n', %al
        call    putc
1:      subb    $'1', %al
        cmpb    $6, %al
        ja      poll
        incb    %al
        shlb    $4, %al
        orb     $0x0f, %al              # white text
        xorw    %di, %di
        movw    $2000, %cx
2:      incw    %di                     # skip the character, set its attribute
        stosb
        loop    2b
        jmp     poll

putc:   pushaw                          # AL to COM1 and the screen
        movw    $0x3f8, %dx
        outb    %al, %dx
        movb    $0x0e, %ah
        movw    $0x0007, %bx
        int     $0x10
        popaw
        ret

hello:  .asciz  "Echo guest ready\r\n"
        .org    510
        .word   0xaa55
